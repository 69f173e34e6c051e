//! Modules for the output of the commands: text, colours, times, exit codes and the terminal.

pub(crate) mod clock;
pub(crate) mod counters;
pub(crate) mod events;
mod exit;
mod output;
mod paint;
mod table;
pub(crate) mod terminal;

pub(crate) use nodosum::unversioned::{bytes, clean, duration, plural};

pub(crate) use self::{
    clock::{Deadline, until, wall_clock},
    exit::{Exit, Failure, cannot},
    output::{clean_lines, is_output_closed, is_terminal, note, print, watch, write},
    paint::{Paint, set_colour},
    table::{Cell, Column, Format, Layout, align, cell, join, render, render_one, table},
};
