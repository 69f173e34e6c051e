//! The kinds of traffic. The manual shows some of this code.

use std::{error::Error, io::Write as _};

use nodosum::{App, SendErrorKind, StreamError};

use crate::wait::TIMEOUT;

/// A name, and a call that returns `Ok` if one replica will run its payload.
pub type Kind = (&'static str, fn(&App, &[u8]) -> Result<(), Box<dyn Error>>);

/// The calls that learn their outcome.
pub const CONFIRMED: &[Kind] = &[
    ("order", ask_any),
    ("refund", ask_any),
    ("record", send_to_any),
    ("file", upload_to_any),
];

fn send_to_any(records: &App, record: &[u8]) -> Result<(), Box<dyn Error>> {
    for replica in records.members() {
        match records.send_confirmed(&replica, record, TIMEOUT) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind.may_have_arrived() => return Err(error.into()),
            Err(_) => {}
        }
    }
    Err("no replica has taken the record".into())
}

fn upload_to_any(files: &App, file: &[u8]) -> Result<(), Box<dyn Error>> {
    for replica in files.members() {
        let Ok(mut stream) = files.open_stream(&replica, TIMEOUT) else {
            continue;
        };
        let written = stream.write_all(file);
        let Err(error) = written.and_then(|()| stream.finish_confirmed(TIMEOUT)) else {
            return Ok(());
        };
        match StreamError::of(&error) {
            Some(StreamError::NoApplication { .. }) => {}
            _ => return Err(error.into()),
        }
    }
    Err("no replica has taken the file".into())
}

fn ask_any(orders: &App, order: &[u8]) -> Result<(), Box<dyn Error>> {
    orders.request_any(&orders.members(), order, TIMEOUT)?;
    Ok(())
}

/// Stands in for the method that 0.1.3 lacks. Later libraries use their own, which takes precedence.
pub trait MayHaveArrived {
    fn may_have_arrived(&self) -> bool;
}

impl MayHaveArrived for SendErrorKind {
    fn may_have_arrived(&self) -> bool {
        matches!(
            self,
            Self::Timeout(_) | Self::Disconnected { .. } | Self::WouldDeadlock(_)
        )
    }
}
