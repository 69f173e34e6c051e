//! Draws line plots and bar charts as SVG. Both use the same canvas, axes and colours.

mod axis;
mod bars;
mod canvas;
mod lines;

pub use self::{
    axis::Scale,
    bars::{Bar, BarChart, BarScale, Group, Reading},
    lines::{Plot, Series, stack},
};
