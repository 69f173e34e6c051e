//! Writes all files of a running node on one thread, because a write can fail, take seconds, or
//! hang.
//!
//! [`Saves`] decides what is written when. A node without a state directory has only its
//! certificate and its orders to save, so it starts the thread when it first needs it.

use std::{
    io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::{
    credentials::{File, Held, Saves},
    roster::{
        Image,
        disk::{ROSTER, StateDir},
    },
    sys::{
        files,
        threads::{self, log_safely},
    },
    trust::{self, INTERMEDIATES, Identity, Unsaved},
    wire::orders::encode_file,
};

/// The name of the file with the notes of [`Denials`](crate::credentials::Denials).
pub(crate) const DENIED_KEYS: &str = "denied-keys";

/// The name of the file with the notes of [`Verdicts`](crate::credentials::Verdicts).
pub(crate) const DENIED_MEMBERS: &str = "denied-members";

/// The name of the file with a voter's checkpoint.
pub(crate) const LEASES: &str = "leases";

/// How long a caller waits for a write that it would like to report as done. A healthy disk needs
/// milliseconds.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) enum Content {
    /// The identity says where its certificate is.
    Orders(Identity, Vec<Arc<Held>>),
    Certificate(Identity),
    DeniedKeys(String),
    DeniedMembers(String),
    /// The certificates, in DER.
    Intermediates(Vec<Vec<u8>>),
    Roster(Box<Image>),
    Leases(String),
}

impl Content {
    fn file(&self) -> File {
        match self {
            Self::Orders(..) => File::Orders,
            Self::Certificate(_) => File::Certificate,
            Self::DeniedKeys(_) => File::DeniedKeys,
            Self::DeniedMembers(_) => File::DeniedMembers,
            Self::Intermediates(_) => File::Intermediates,
            Self::Roster(_) => File::Roster,
            Self::Leases(_) => File::Leases,
        }
    }

    fn write(&self, dir: Option<&StateDir>) -> Result<(), String> {
        match (self, dir) {
            (Self::Orders(identity, orders), _) => {
                let bytes = encode_file(orders.iter().map(|held| &held.signed));
                identity.save_orders(&bytes, dir.map(StateDir::path))
            }
            (Self::Certificate(identity), _) => {
                save_renewed(identity, dir.map(StateDir::path)).map_err(|error| error.to_string())
            }
            (Self::DeniedKeys(notes), Some(dir)) => write_text(dir, DENIED_KEYS, notes),
            (Self::DeniedMembers(notes), Some(dir)) => write_text(dir, DENIED_MEMBERS, notes),
            (Self::Intermediates(cas), Some(dir)) => trust::save_intermediates(dir.path(), cas)
                .map_err(|error| files::describe_error(dir.path(), INTERMEDIATES, &error)),
            (Self::Roster(image), Some(dir)) => dir
                .store(image)
                .map_err(|error| files::describe_error(dir.path(), ROSTER, &error)),
            (Self::Leases(text), Some(dir)) => write_text(dir, LEASES, text),
            (_, None) => Ok(()),
        }
    }
}

fn write_text(dir: &StateDir, name: &str, text: &str) -> Result<(), String> {
    files::replace(&dir.path().join(name), text.as_bytes())
        .map_err(|error| files::describe_error(dir.path(), name, &error))
}

/// Saves a renewed certificate, and logs it if that succeeds.
pub(crate) fn save_renewed(identity: &Identity, state_dir: Option<&Path>) -> Result<(), Unsaved> {
    let file = identity.save_renewed(state_dir)?;
    let file = file.map_or_else(|| "none".to_owned(), |it| it.display().to_string());
    let expires = identity.chain()[0].not_after();
    log_safely(|| {
        log::info!(target: "nodosum::node", expires:%, file = file.as_str(); "certificate renewed");
    });
    Ok(())
}

/// How often the roster was written since the start, and how often that has failed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RosterCounts {
    pub(crate) saved: u64,
    pub(crate) failed: u64,
}

pub(crate) struct Writer {
    queue: Arc<Queue>,
    has_dir: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<WriterState>,
    /// Wakes the thread when there is work, and those who wait for a write when one has ended.
    changed: Condvar,
}

#[derive(Default)]
struct WriterState {
    saves: Saves<Content>,
    counts: RosterCounts,
    thread: Option<threads::Handle>,
    /// When the node has stopped. The thread tries each file once more, and ends.
    closed_at: Option<Instant>,
}

impl Writer {
    /// The thread owns `dir`, so the state directory stays locked until the thread ends.
    ///
    /// # Errors
    ///
    /// Returns the OS error if the thread cannot start.
    pub(crate) fn start(dir: Option<StateDir>) -> io::Result<Self> {
        let writer = Self {
            queue: Arc::default(),
            has_dir: dir.is_some(),
        };
        if dir.is_some() {
            writer.queue.state.lock().thread = Some(writer.spawn(dir)?);
        }
        Ok(writer)
    }

    fn spawn(&self, dir: Option<StateDir>) -> io::Result<threads::Handle> {
        let queue = Arc::clone(&self.queue);
        threads::spawn("nd-roster", move || queue.run(dir.as_ref()))
    }

    pub(crate) fn has_dir(&self) -> bool {
        self.has_dir
    }

    pub(crate) fn has_thread(&self) -> bool {
        self.queue.state.lock().thread.is_some()
    }

    /// Hands the new content of a file to the thread, if the node has a place for it. Never waits
    /// for the disk.
    pub(crate) fn save(&self, content: Content) {
        let file = content.file();
        let mut state = self.queue.state.lock();
        if state.closed_at.is_some()
            || (!self.has_dir && !matches!(file, File::Certificate | File::Orders))
        {
            return;
        }

        state.saves.request(Instant::now(), file, content);
        if state.thread.is_none() {
            // Without a thread, the write is soon reported as overdue, and the next renewal tries
            // again.
            state.thread = self.spawn(None).ok();
        }
        self.queue.changed.notify_all();
    }

    /// Returns a function that does the same for the file [`LEASES`], and may outlive the writer.
    pub(crate) fn leases_saver(&self) -> impl Fn(String) + Send + Sync + use<> {
        let queue = Arc::clone(&self.queue);
        let has_dir = self.has_dir;
        move |text| {
            let mut state = queue.state.lock();
            if has_dir && state.closed_at.is_none() {
                state
                    .saves
                    .request(Instant::now(), File::Leases, Content::Leases(text));
                queue.changed.notify_all();
            }
        }
    }

    pub(crate) fn cancel(&self, file: File) {
        self.queue.state.lock().saves.cancel(file);
    }

    pub(crate) fn is_unsaved(&self, file: File) -> bool {
        self.queue.state.lock().saves.is_unsaved(file)
    }

    /// Waits briefly until a file has its newest content, or cannot get it.
    pub(crate) fn await_write(&self, file: File) {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let mut state = self.queue.state.lock();
        while state.saves.is_unsaved(file) && state.saves.trouble(Instant::now(), file).is_none() {
            if self
                .queue
                .changed
                .wait_until(&mut state, deadline)
                .timed_out()
            {
                return;
            }
        }
    }

    /// See [`Saves::trouble`].
    pub(crate) fn trouble(&self, file: File) -> Option<String> {
        self.queue.state.lock().saves.trouble(Instant::now(), file)
    }

    /// See [`Saves::hangs`].
    pub(super) fn hangs(&self) -> bool {
        self.queue.state.lock().saves.hangs(Instant::now())
    }

    pub(crate) fn roster_counts(&self) -> RosterCounts {
        self.queue.state.lock().counts
    }

    /// Tells the thread that there is nothing more to save.
    pub(crate) fn close(&self) {
        let now = Instant::now();
        let mut state = self.queue.state.lock();
        state.closed_at.get_or_insert(now);
        state.saves.hasten(now);
        self.queue.changed.notify_all();
    }

    /// Waits until the thread has ended and has released the directory. Returns the name of the
    /// thread if it is still running at `deadline`.
    pub(crate) fn await_end(&self, deadline: Instant) -> Option<String> {
        let thread = self.queue.state.lock().thread.take()?;
        threads::join_by(thread, deadline)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close();
    }
}

impl Queue {
    fn run(&self, dir: Option<&StateDir>) {
        let mut state = self.state.lock();
        loop {
            // After the close, time stands still, so that no failed write comes due again.
            let now = state.closed_at.unwrap_or_else(Instant::now);
            if let Some((file, content)) = state.saves.poll(now) {
                self.write(&mut state, dir, file, content);
            } else if state.closed_at.is_some() {
                return;
            } else if let Some(due_at) = state.saves.poll_timeout() {
                self.changed.wait_until(&mut state, due_at);
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

    fn write(
        &self,
        state: &mut MutexGuard<'_, WriterState>,
        dir: Option<&StateDir>,
        file: File,
        content: Content,
    ) {
        let written = MutexGuard::unlocked(state, || content.write(dir));
        if file == File::Roster {
            match written {
                Ok(()) => state.counts.saved += 1,
                Err(_) => state.counts.failed += 1,
            }
        }

        let now = state.closed_at.unwrap_or_else(Instant::now);
        let is_news = match &written {
            Ok(()) => state.saves.handle_written(now, file),
            Err(error) => state.saves.handle_failed(now, file, content, error.clone()),
        };
        if is_news {
            MutexGuard::unlocked(state, || log_safely(|| log_change(file, &written)));
        }
        self.changed.notify_all();
    }
}

fn log_change(file: File, written: &Result<(), String>) {
    match (file, written) {
        (File::Roster, Ok(())) => log::info!(target: "nodosum::node", "the roster is saved again"),
        (_, Ok(())) => log::info!(target: "nodosum::node", "the node has saved {file} after all"),
        (File::Certificate, Err(error)) => log::warn!(target: "nodosum::node", error:%;
            "certificate renewed, but not saved: make its directory writable, or set a state directory"),
        (File::Roster, Err(error)) => log::warn!(target: "nodosum::node", error:%;
            "cannot save the roster; keeping the old one, and retrying"),
        (_, Err(error)) => {
            log::warn!(target: "nodosum::node", error:%; "cannot save {file}; retrying")
        }
    }
}
