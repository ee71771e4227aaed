//! Sessions through libpq. Users' servers need all that psql can do: password and service files,
//! each `sslmode`, certificates and Kerberos. The client of pgraft's own tests has none of this.
#![expect(unsafe_code, reason = "libpq is a library in C")]

mod functions;

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_int};
use std::sync::atomic::AtomicPtr;
use std::time::{Duration, Instant};
use std::{ptr, thread};

use pgraft_servers::SqlFailure;

use crate::workload::Session;
use functions::{Functions, Handle, Text, functions};

const CONNECTION_OK: c_int = 0;
const FATAL_ERROR: c_int = 7;
/// A waiting session asks this often whether it should give up.
const POLL: Duration = Duration::from_millis(100);

/// Keywords of libpq with their values.
pub(crate) type Settings = BTreeMap<String, String>;

pub(crate) struct Connection<'a> {
    pq: &'static Functions,
    /// Valid until the drop. libpq also accepts the null pointer.
    handle: Handle,
    /// Gets the time for which an answer is missing.
    gives_up: &'a dyn Fn(Duration) -> bool,
}

/// # Safety
/// `pointer` is null, or a string of C.
unsafe fn text(pointer: Text) -> String {
    // SAFETY: see above.
    let text = (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer) });
    text.unwrap_or_default().to_string_lossy().into_owned()
}

fn c_string(text: &str) -> CString {
    CString::new(text).expect("arguments, settings and statements contain no zero byte")
}

extern "C" fn ignore_notice(_: Handle, _: Text) {}

/// The settings that libpq makes of a connection string, the environment and the service file.
pub(crate) fn resolve(connection: &str) -> Result<Settings, String> {
    let begun = Connection::new(&[("dbname".to_owned(), connection.to_owned())].into(), true)?;
    let mut settings = Settings::new();
    // SAFETY: the array ends with a null keyword, and is freed after its last use.
    unsafe {
        let first = (begun.pq.settings)(begun.handle);
        let mut next = first;
        while let Some(it) = next.as_ref().filter(|it| !it.keyword.is_null()) {
            settings.insert(text(it.keyword), text(it.value));
            next = next.add(1);
        }
        (begun.pq.free_settings)(first);
    }
    settings.retain(|_, value| !value.is_empty());
    if settings.is_empty() { Err(begun.failure().message) } else { Ok(settings) }
}

impl<'a> Connection<'a> {
    fn new(settings: &Settings, only_resolves: bool) -> Result<Connection<'a>, String> {
        let pq = functions()?;
        let pairs = Vec::from_iter(settings.iter().map(|it| [c_string(it.0), c_string(it.1)]));
        let [keywords, values] = [0, 1]
            .map(|at| Vec::from_iter(pairs.iter().map(|it| it[at].as_ptr()).chain([ptr::null()])));
        let connect = if only_resolves { pq.connect_start } else { pq.connect };
        // SAFETY: both arrays end with a null pointer, and their strings outlive the call.
        let handle = unsafe { connect(keywords.as_ptr(), values.as_ptr(), only_resolves.into()) };
        // SAFETY: the function uses neither of its arguments.
        unsafe { (pq.on_notice)(handle, ignore_notice, ptr::null_mut()) };
        Ok(Connection { pq, handle, gives_up: &|_| true })
    }

    pub(crate) fn open(
        settings: &Settings,
        gives_up: &'a dyn Fn(Duration) -> bool,
    ) -> Result<Connection<'a>, String> {
        let mut connection = Connection::new(settings, false)?;
        connection.gives_up = gives_up;
        if connection.is_open() { Ok(connection) } else { Err(connection.failure().message) }
    }

    /// The host and the port.
    pub(crate) fn address(&self) -> [String; 2] {
        // SAFETY: the handle is valid.
        [self.pq.host, self.pq.port].map(|get| unsafe { text(get(self.handle)) })
    }

    fn is_open(&self) -> bool {
        // SAFETY: the handle is valid.
        unsafe { (self.pq.status)(self.handle) == CONNECTION_OK }
    }

    fn failure(&self) -> SqlFailure {
        // SAFETY: the handle is valid.
        let message = unsafe { text((self.pq.error_message)(self.handle)) };
        SqlFailure { message: message.trim().to_owned(), ..SqlFailure::default() }
    }

    /// Another thread sends the request, because that waits as long as the server is frozen.
    fn cancel(&self) {
        // SAFETY: the handle is valid.
        let (pq, request) = (self.pq, AtomicPtr::new(unsafe { (self.pq.new_cancel)(self.handle) }));
        // SAFETY: the request is independent of the connection, and only this thread uses it.
        thread::spawn(move || unsafe {
            let (request, mut error) = (request.into_inner(), [0; 256]);
            (pq.cancel)(request, error.as_mut_ptr(), error.len() as c_int);
            (pq.free_cancel)(request);
        });
    }

    /// Waits until the next result is complete.
    fn wait(&self, sent: Instant, cancel_after: &mut Option<Duration>) -> Result<(), SqlFailure> {
        // SAFETY: the handle is valid.
        while unsafe { (self.pq.is_busy)(self.handle) } != 0 {
            let waited = sent.elapsed();
            if (self.gives_up)(waited) {
                return Err(SqlFailure { message: "no answer".to_owned(), ..Default::default() });
            }
            if cancel_after.is_some_and(|after| after <= waited) {
                // The server ignores a request that arrives before the statement.
                *cancel_after = Some(2 * waited + POLL);
                self.cancel();
            }
            let limit = cancel_after.map_or(POLL, |after| after.saturating_sub(waited).min(POLL));
            let limit = libc::timespec { tv_sec: 0, tv_nsec: limit.subsec_nanos().into() };
            // SAFETY: the handle is valid, and the pointers lead to one local value each.
            unsafe {
                let fd = (self.pq.socket)(self.handle);
                let mut socket = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
                libc::ppoll(&raw mut socket, 1, &raw const limit, ptr::null());
                if (self.pq.consume_input)(self.handle) == 0 {
                    return Err(self.failure());
                }
            }
        }
        Ok(())
    }

    /// The rows of the next statement. `None` after the last one.
    fn next_result(&self) -> Option<Result<Vec<String>, SqlFailure>> {
        let pq = self.pq;
        // SAFETY: the result is read within its bounds, and freed after its last use.
        unsafe {
            let result = Some((pq.result)(self.handle)).filter(|it| !it.is_null())?;
            let rows = Vec::from_iter((0..(pq.rows)(result)).map(|row| {
                let values = (0..(pq.columns)(result)).map(|at| text((pq.value)(result, row, at)));
                Vec::from_iter(values).join("|")
            }));
            let failure = ((pq.result_status)(result) == FATAL_ERROR).then(|| {
                let [code, message, detail, hint] =
                    b"CMDH".map(|field| text((pq.error_field)(result, field.into())));
                match code.is_empty() {
                    true => self.failure(),
                    false => SqlFailure { code, message, detail, hint, ..SqlFailure::default() },
                }
            });
            (pq.clear)(result);
            Some(failure.map_or(Ok(rows), Err))
        }
    }
}

impl Session for Connection<'_> {
    fn send(
        &mut self,
        sql: &str,
        mut cancel_after: Option<Duration>,
    ) -> Result<String, SqlFailure> {
        let (sql, sent) = (c_string(sql), Instant::now());
        // SAFETY: the handle is valid, and the string outlives the call.
        if unsafe { (self.pq.send_query)(self.handle, sql.as_ptr()) } == 0 {
            return Err(self.failure());
        }
        let (mut rows, mut first) = (Vec::new(), None);
        loop {
            self.wait(sent, &mut cancel_after).map_err(|it| first.take().unwrap_or(it))?;
            match self.next_result() {
                Some(Ok(more)) => rows.extend(more),
                Some(Err(failure)) => first = first.or(Some(failure)),
                None => break,
            }
        }
        first.map_or(Ok(rows.join("\n")), |it| {
            Err(SqlFailure { keeps_session: self.is_open(), ..it })
        })
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        // SAFETY: this is the last use of the handle.
        unsafe { (self.pq.finish)(self.handle) };
    }
}
