//! Hands a value from each holder of a lease to the next, such as a counter or a checkpoint. This
//! file is a module to copy into your program, and needs the crate `serde_json`.
//!
//! A few nodes, the *keepers*, have the value in a file. The voters are a natural choice. The
//! holder saves each change on more than half of them, and its successor asks more than half. The
//! two groups share a keeper, so the successor has every value whose `save` has succeeded, even
//! after a crash. Neither waits for a keeper that is slow, frozen or cut off.
//!
//! A keeper refuses a holder once it has seen a higher fencing token. So no save succeeds behind
//! the back of a successor.
//!
//! All nodes must name the same keepers, and these must keep their files. Each save sends and
//! writes the whole value, so put large data into a database, and hand over only where it ends.

use std::{
    error::Error,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use nodosum::{App, Lease, NodeId, RegisterError};

const TIMEOUT: Duration = Duration::from_secs(5);

/// A value, after the fencing token of its holder and the number of that holder's save. So the
/// latest one is the greatest. In a request, the number 0 only asks for the keeper's value.
type Versioned = (u64, u64, String);

/// Makes this node a keeper of the application's value.
///
/// # Errors
///
/// If the application cannot get a handler.
pub fn keep(app: &App, file: PathBuf) -> Result<(), RegisterError> {
    // With one thread, the file needs no lock.
    app.on_request(1, move |request| {
        answer(&file, &request.payload).map_err(|error| error.to_string())
    })
}

fn answer(file: &Path, request: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let offered: Versioned = serde_json::from_slice(request)?;
    let (highest_token, kept): (u64, Versioned) = match fs::read(file) {
        Ok(bytes) => serde_json::from_slice(&bytes)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
        Err(error) => return Err(error.into()),
    };

    let (token, number, _) = offered;
    if token < highest_token {
        return Err("the lease has a later holder".into());
    }
    let kept = if number == 0 { kept } else { kept.max(offered) };
    replace(file, &serde_json::to_vec(&(token, &kept))?)?;
    Ok(serde_json::to_vec(&kept)?)
}

/// Leaves either the old content or the new one, even if the power fails.
fn replace(file: &Path, content: &[u8]) -> io::Result<()> {
    let file = std::path::absolute(file)?;
    let draft = file.with_added_extension("new");
    let mut writer = File::create(&draft)?;
    writer.write_all(content)?;
    writer.sync_all()?;

    fs::rename(draft, &file)?;
    File::open(file.with_file_name("."))?.sync_all()
}

/// A lease, with the value that belongs to it. Dropping it gives the lease back.
#[derive(Debug)]
pub struct Holder {
    /// Check [`Lease::is_held`] before you act on the value.
    pub lease: Lease,
    app: App,
    keepers: Vec<NodeId>,
    saves: u64,
    value: String,
}

impl Holder {
    /// Loads what the earlier holders of `lease` have saved. The first one gets an empty value.
    ///
    /// # Errors
    ///
    /// If no majority of the keepers answers. The lease is then given back.
    pub fn take_over(lease: Lease, app: &App, keepers: &[NodeId]) -> Result<Self, Box<dyn Error>> {
        let mut holder = Self {
            lease,
            app: app.clone(),
            keepers: keepers.to_vec(),
            saves: 0,
            value: String::new(),
        };
        let (_, _, value) = holder.ask_majority("")?;
        // The value may be from a save that reached only a minority. Later holders must find it
        // too.
        holder.save(&value)?;
        Ok(holder)
    }

    /// Returns the last value that was saved.
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Saves a value. Call this before you tell anybody of the change.
    ///
    /// # Errors
    ///
    /// If no majority of the keepers has taken it. The next holder may get it all the same.
    pub fn save(&mut self, value: &str) -> Result<(), Box<dyn Error>> {
        self.saves += 1;
        self.ask_majority(value)?;
        self.value = value.to_owned();
        Ok(())
    }

    /// Returns the latest value that the first majority to answer has.
    fn ask_majority(&self, value: &str) -> Result<Versioned, Box<dyn Error>> {
        let request = serde_json::to_vec(&(self.lease.fencing_token(), self.saves, value))?;
        let mut values: Vec<Versioned> = Vec::new();
        let mut errors = Vec::new();
        for (_, reply) in self.app.request_many(&self.keepers, request, TIMEOUT) {
            match reply {
                Ok(reply) => values.push(serde_json::from_slice(&reply)?),
                Err(error) => errors.push(error.to_string()),
            }
            if 2 * values.len() > self.keepers.len() {
                return Ok(values.into_iter().max().unwrap_or_default());
            }
        }
        Err(format!("no majority of the keepers: {}", errors.join("; ")).into())
    }
}
