//! Records the inputs and outputs of a node's replica in a file while the node runs. The crate
//! pgraft-replay defines the format and replays recordings.
//!
//! Recording never delays or stops the node. A separate thread writes the file. If that thread is
//! too slow, the disk fails, or the file is full, the recording ends with a warning and the node
//! continues. All records up to that point remain valid.

use std::fs::{File, TryLockError};
use std::io::{self, BufReader, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use pgraft_host::Applied;
use pgraft_replay::{RecordError, Recorder, Records};
use pgraft_replica::{Config, Effects, Index, Input, Replica, StoredState};

use crate::environment::Observer;

/// Maximum size of the file, in bytes.
pub const FILE_BYTES_MAX: u64 = 4 << 30;
/// Bytes that are buffered before they are passed to the file or the writing thread.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of steps that are buffered. An idle node makes about a hundred steps per second,
/// so a crash loses only a fraction of a second.
const CHUNK_STEPS: u32 = 16;
/// Maximum number of bytes that wait for the writing thread.
const WAITING_BYTES_MAX: u64 = 64 << 20;

/// Reason why a recording cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum RecordingError {
    /// A file system operation failed.
    #[error("{doing} the recording {path}: {source}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Another process is recording in the same file.
    #[error("the recording {0} is in use by another process")]
    InUse(PathBuf),
    /// The file is not a recording, or is a damaged one.
    #[error("cannot record in {path}: {source}; move it away or choose another file")]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// What is wrong with the file.
        source: RecordError,
    },
}

/// A recording that is being written. It can observe only one node at a time.
pub struct Recording {
    path: PathBuf,
    inner: Mutex<Inner>,
}

struct Inner {
    recorder: Recorder,
    /// Number of steps that are buffered.
    steps: u32,
    /// Size of the file once all bytes that were passed on are written.
    bytes: u64,
    /// `None` after the recording has ended.
    sink: Option<Sink>,
}

/// The destination of the recorded bytes.
enum Sink {
    /// Writes to the file immediately.
    File(File),
    /// Sends the bytes to the writing thread.
    Thread(Writer),
}

struct Writer {
    chunks: Sender<Vec<u8>>,
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    waiting: AtomicU64,
    failed: AtomicBool,
}

impl Recording {
    /// Starts a recording that writes to the file on the node's own thread. Used by simulations. An
    /// existing recording is continued.
    ///
    /// # Errors
    /// When the file cannot be used.
    pub fn on_this_thread(path: &Path) -> Result<Arc<Recording>, RecordingError> {
        Recording::open(path, |file| Ok(Sink::File(file)))
    }

    /// Starts a recording that writes to the file on a separate thread. An existing recording is
    /// continued.
    ///
    /// # Errors
    /// When the file cannot be used, or no thread can be started.
    pub fn on_own_thread(path: &Path) -> Result<Arc<Recording>, RecordingError> {
        Recording::open(path, |file| {
            let shared = Arc::<Shared>::default();
            let (chunks, inbox) = channel();
            let (for_thread, path) = (Arc::clone(&shared), path.to_owned());
            let thread = std::thread::Builder::new().name("pgraft-record".to_owned());
            let thread = thread.spawn(move || write(file, &inbox, &for_thread, &path))?;
            Ok(Sink::Thread(Writer { chunks, shared, thread }))
        })
    }

    fn open(
        path: &Path,
        sink: impl FnOnce(File) -> io::Result<Sink>,
    ) -> Result<Arc<Recording>, RecordingError> {
        let failed = |doing| {
            let path = path.to_owned();
            move |source| RecordingError::Io { doing, path, source }
        };
        let mut options = File::options();
        options.create(true).truncate(false).read(true).write(true);
        // The file contains the data of clients, so only its owner may read it.
        let file = options.mode(0o600).open(path);
        let mut file = file.map_err(failed("open"))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(RecordingError::InUse(path.to_owned())),
            Err(TryLockError::Error(error)) => return Err(failed("lock")(error)),
        }
        let (recorder, bytes) = resume(&file, path)?;
        file.set_len(bytes).map_err(failed("cut"))?;
        file.seek(SeekFrom::Start(bytes)).map_err(failed("seek in"))?;
        let sink = sink(file).map_err(failed("start the thread of"))?;
        let inner = Inner { recorder, steps: 0, bytes, sink: Some(sink) };
        let recording = Recording { path: path.to_owned(), inner: Mutex::new(inner) };
        recording.hand_over(&mut recording.inner());
        Ok(Arc::new(recording))
    }

    /// Ends the recording with the reason `why`, and returns when everything is written.
    pub fn end(&self, why: &str) {
        let mut inner = self.inner();
        if inner.sink.is_some() {
            inner.recorder.ended(why);
            self.hand_over(&mut inner);
        }
        if let Some(Sink::Thread(Writer { chunks, thread, .. })) = inner.sink.take() {
            drop(chunks);
            let _panic_logged_by_the_hook = thread.join();
        }
    }

    /// Passes the buffered bytes to the file or the writing thread.
    fn hand_over(&self, inner: &mut Inner) {
        inner.steps = 0;
        let (bytes, path) = (inner.recorder.take(), self.path.display());
        inner.bytes += bytes.len() as u64;
        let done = match &mut inner.sink {
            Some(Sink::File(file)) => file.write_all(&bytes).map_err(|error| error.to_string()),
            Some(Sink::Thread(writer)) => writer.submit(bytes),
            None => return,
        };
        if let Err(why) = done {
            tracing::warn!(%path, why, "recording ended");
            inner.sink = None;
        }
    }

    /// Called after every step: passes on the buffered bytes if necessary, and ends the recording
    /// if the file is full or a record is too large.
    fn after_step(&self, inner: &mut Inner) {
        inner.steps += 1;
        let full = inner.bytes + inner.recorder.waiting() as u64 >= FILE_BYTES_MAX;
        if full || inner.recorder.is_broken() {
            let why = if full { "the file is full" } else { "a record is too large" };
            tracing::warn!(path = %self.path.display(), why, "recording ended");
            inner.recorder.ended(why);
            self.hand_over(inner);
            inner.sink = None;
        } else if inner.recorder.waiting() >= CHUNK_BYTES || inner.steps >= CHUNK_STEPS {
            self.hand_over(inner);
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Prepares an existing file for appending. Returns the recorder and the length of the valid part.
/// A record that was only partly written when the process was killed is removed.
fn resume(file: &File, path: &Path) -> Result<(Recorder, u64), RecordingError> {
    let damaged = |source| RecordingError::Damaged { path: path.to_owned(), source };
    let length = file.metadata().map_err(|error| damaged(RecordError::Io(error)))?.len();
    if length == 0 {
        return Ok((Recorder::new(), 0));
    }
    let mut records = match Records::open(BufReader::with_capacity(1 << 20, file)) {
        Ok(records) => records,
        Err(RecordError::Cut { .. }) => return Ok((Recorder::new(), 0)),
        Err(damage) => return Err(damaged(damage)),
    };
    loop {
        match records.skip() {
            Ok(true) => {}
            Ok(false) => break,
            Err(RecordError::Cut { record, .. }) => {
                let path = path.display();
                tracing::warn!(%path, record, "a record was cut and is removed");
                break;
            }
            Err(damage) => return Err(damaged(damage)),
        }
    }
    Ok((Recorder::resume(records.number()), records.offset()))
}

impl Writer {
    fn submit(&mut self, bytes: Vec<u8>) -> Result<(), String> {
        if self.shared.failed.load(Ordering::Relaxed) {
            return Err("the file could not be written".to_owned());
        }
        let more = bytes.len() as u64;
        let waiting = self.shared.waiting.fetch_add(more, Ordering::Relaxed) + more;
        if waiting > WAITING_BYTES_MAX {
            return Err(format!("{waiting} bytes wait for the disk"));
        }
        self.chunks.send(bytes).map_err(|_| "the thread that writes is gone".to_owned())
    }
}

/// Writes chunks until the recording ends or the disk fails.
fn write(mut file: File, inbox: &Receiver<Vec<u8>>, shared: &Shared, path: &Path) {
    while let Ok(chunk) = inbox.recv() {
        if let Err(error) = file.write_all(&chunk) {
            tracing::warn!(path = %path.display(), %error, "could not write the recording");
            shared.failed.store(true, Ordering::Relaxed);
            return;
        }
        shared.waiting.fetch_sub(chunk.len() as u64, Ordering::Relaxed);
    }
}

impl Observer for Recording {
    fn started(&self, config: &Config, restored: &StoredState) {
        let mut inner = self.inner();
        if inner.sink.is_some() {
            inner.recorder.started(config, restored);
            self.hand_over(&mut inner);
        }
    }

    fn stepping(&self, input: &Input) {
        let mut inner = self.inner();
        if inner.sink.is_some() {
            inner.recorder.stepping(input);
        }
    }

    fn stepped(&self, _input: &Input, effects: &Effects, replica: &Replica) {
        let mut inner = self.inner();
        if inner.sink.is_some() {
            inner.recorder.stepped(effects, &replica.view());
            self.after_step(&mut inner);
        }
    }

    fn applied(&self, _applied: &[Applied], _digests: &(Index, Vec<(u32, u128)>)) {}
}

#[cfg(test)]
mod tests;
