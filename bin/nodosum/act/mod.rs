//! The commands that act on what happens in the cluster. Each is a client of the admin socket.

use crate::{
    args::act::Act,
    print::{Exit, Failure},
};

pub(crate) fn run(command: &Act) -> Result<Exit, Failure> {
    match *command {}
}
