//! Draws line plots and bar charts as SVG. Both use the canvas and axes of `nodosum bench`.

#[path = "../../../../../bin/nodosum/bench/plot/axis.rs"]
mod axis;
mod bars;
#[path = "../../../../../bin/nodosum/bench/plot/canvas.rs"]
#[expect(dead_code, reason = "`nodosum bench` draws other marks")]
mod canvas;
mod lines;

pub use self::{
    axis::Scale,
    bars::{Bar, BarChart, BarScale, Group, Reading},
    lines::{Plot, Series, stack},
};
