//! The state machine. Every replica applies the same commands in the same order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::protocol::{Command, Reply};

/// The data of a snapshot is this value, encoded.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Store {
    values: BTreeMap<String, String>,
}

impl Store {
    pub(crate) fn apply(&mut self, command: Command) -> Reply {
        match command {
            Command::Put { key, value } => {
                self.values.insert(key, value);
                Reply::Written
            }
            Command::Get { key } => Reply::Value(self.values.get(&key).cloned()),
        }
    }
}
