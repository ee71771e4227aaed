//! The connection to the client. This module looks at its input without taking it from PostgreSQL.
//! A standby can so wait for the replay after a request has arrived, but before it is executed.

use std::ffi::{CStr, c_char, c_int, c_long, c_void};
use std::sync::LazyLock;

use pgrx::prelude::*;

/// The beginning of PostgreSQL's `Port`. The definition in pgrx is wrong for PostgreSQL 17.
#[repr(C)]
pub(crate) struct Port {
    sock: pg_sys::pgsocket,
    noblock: bool,
    proto: u32,
    pub(crate) laddr: pg_sys::SockAddr,
    raddr: pg_sys::SockAddr,
    remote_host: *const c_char,
    remote_hostname: *const c_char,
    remote_hostname_resolv: c_int,
    remote_hostname_errcode: c_int,
    remote_port: *const c_char,
    #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16"))]
    can_accept_connections: c_int,
    #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17")))]
    local_host: [c_char; 64],
    database_name: *const c_char,
    pub(crate) user_name: *const c_char,
    cmdline_options: *const c_char,
    guc_options: *const c_void,
    application_name: *const c_char,
    hba: *const c_void,
    #[cfg(any(feature = "pg14", feature = "pg15"))]
    authn_id: *const c_char,
    keepalives: [c_int; 8],
    #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16", feature = "pg17")))]
    scram_keys: [u8; 65],
    gss: *const c_void,
    ssl_in_use: bool,
    peer_cn: *const c_char,
    peer_dn: *const c_char,
    /// Later versions have more flags in the padding.
    peer_cert_valid: bool,
    /// Exists if `ssl_in_use`.
    ssl: *mut c_void,
}

unsafe extern "C-unwind" {
    static mut MyProcPort: *mut Port;
    static mut FeBeWaitSet: *mut c_void;
    fn ModifyWaitEvent(set: *mut c_void, position: c_int, events: u32, latch: *mut c_void);
    fn WaitEventSetWait(
        set: *mut c_void,
        timeout: c_long,
        events: *mut pg_sys::WaitEvent,
        count: c_int,
        shown: u32,
    ) -> c_int;
    fn ResetLatch(latch: *mut pg_sys::Latch);
    fn pq_startmsgread();
    fn pq_peekbyte() -> c_int;
    fn pq_endmsgread();
    #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16"))]
    safe fn pq_buffer_has_data() -> bool;
    #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16")))]
    safe fn pq_buffer_remaining_data() -> isize;
}

/// PostgreSQL's `PQcommMethods`, which pgrx lacks.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Methods {
    pub(crate) reset: usize,
    pub(crate) flush: unsafe extern "C-unwind" fn() -> c_int,
    pub(crate) flush_if_writable: unsafe extern "C-unwind" fn() -> c_int,
    pub(crate) is_send_pending: unsafe extern "C-unwind" fn() -> bool,
    pub(crate) put: unsafe extern "C-unwind" fn(u8, *const u8, usize) -> c_int,
    pub(crate) put_without_blocking: unsafe extern "C-unwind" fn(u8, *const u8, usize),
}

unsafe extern "C" {
    pub(crate) static mut PqCommMethods: *const Methods;
}

/// Sends a message to the client at once. PostgreSQL notices a lost connection later.
pub(super) fn send(kind: u8, body: &[u8]) {
    // SAFETY: a session has its methods, and the message has this length.
    unsafe {
        ((*PqCommMethods).put)(kind, body.as_ptr(), body.len());
        ((*PqCommMethods).flush)();
    }
}

struct OpenSsl {
    clear_error: unsafe extern "C" fn(),
    peek: unsafe extern "C" fn(*mut c_void, *mut u8, c_int) -> c_int,
    get_error: unsafe extern "C" fn(*mut c_void, c_int) -> c_int,
}

const SSL_ERROR_WANT_READ: c_int = 2;

// SAFETY: the types are those of OpenSSL's headers.
static OPENSSL: LazyLock<Option<OpenSsl>> = LazyLock::new(|| unsafe {
    Some(OpenSsl {
        clear_error: function(c"ERR_clear_error")?,
        peek: function(c"SSL_peek")?,
        get_error: function(c"SSL_get_error")?,
    })
});

/// Finds a function that only some builds of PostgreSQL have.
///
/// # Safety
/// `F` must be the type of a pointer to this function.
unsafe fn function<F>(name: &CStr) -> Option<F> {
    // SAFETY: the name is null-terminated.
    unsafe {
        let address = libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr());
        (!address.is_null()).then(|| std::mem::transmute_copy(&address))
    }
}

pub(crate) fn socket() -> pg_sys::pgsocket {
    // SAFETY: a session has a port.
    unsafe { (*MyProcPort).sock }
}

/// Whether the input can be watched. The buffer of GSSAPI encryption is private.
pub(super) fn is_visible() -> bool {
    // SAFETY: a session has a port, and the type is that of PostgreSQL's header.
    static USES_GSS: LazyLock<bool> = LazyLock::new(|| unsafe {
        function::<unsafe extern "C" fn(*mut Port) -> bool>(c"be_gssapi_get_enc")
            .is_some_and(|is_encrypted| is_encrypted(MyProcPort))
    });
    // SAFETY: a session has a port.
    unsafe { (*MyProcPort).gss.is_null() || !*USES_GSS }
}

/// Whether PostgreSQL's own buffer has input.
pub(super) fn has_buffered() -> bool {
    #[cfg(any(feature = "pg14", feature = "pg15", feature = "pg16"))]
    return pq_buffer_has_data();
    #[cfg(not(any(feature = "pg14", feature = "pg15", feature = "pg16")))]
    return pq_buffer_remaining_data() > 0;
}

/// Whether PostgreSQL has not used the socket since [`set_untouched`]. The field `noblock` is
/// borrowed for this: PostgreSQL clears it before each read and write, so it has no other effect.
pub(super) fn is_untouched() -> bool {
    // SAFETY: a session has a port.
    unsafe { (*MyProcPort).noblock }
}

pub(super) fn set_untouched() {
    // SAFETY: a session has a port.
    unsafe { (*MyProcPort).noblock = true };
}

/// Copies input that is not in PostgreSQL's buffer yet, and returns its length. Returns `None` if
/// the connection has failed. Call it on a plain socket only if that is readable; 0 then means its
/// end. With TLS, 0 means that no whole record has arrived, and the end gives `None`.
pub(super) fn peek(into: &mut [u8]) -> Option<usize> {
    // SAFETY: a session has a port, whose socket never blocks. The length is that of the buffer.
    unsafe {
        if !(*MyProcPort).ssl_in_use {
            let (socket, flags) = ((*MyProcPort).sock, libc::MSG_PEEK);
            return libc::recv(socket, into.as_mut_ptr().cast(), into.len(), flags).try_into().ok();
        }
        let (openssl, ssl) = (OPENSSL.as_ref()?, (*MyProcPort).ssl);
        (openssl.clear_error)();
        match (openssl.peek)(ssl, into.as_mut_ptr(), into.len().try_into().ok()?) {
            length @ 1.. => length.try_into().ok(),
            result => ((openssl.get_error)(ssl, result) == SSL_ERROR_WANT_READ).then_some(0),
        }
    }
}

/// Waits for input or an interrupt, and returns whether there is input. Returns `None` for an event
/// that PostgreSQL must handle.
pub(super) fn wait() -> Option<bool> {
    // SAFETY: PostgreSQL waits in the same way. The socket is the first member of the set.
    unsafe {
        // TLS can have input although the socket has none, and the other way round.
        let is_encrypted = (*MyProcPort).ssl_in_use;
        if is_encrypted && peek(&mut [0])? > 0 {
            return Some(true);
        }
        let mut event = pg_sys::WaitEvent::default();
        ModifyWaitEvent(FeBeWaitSet, 0, pg_sys::WL_SOCKET_READABLE, std::ptr::null_mut());
        // The first event of this class is ClientRead.
        WaitEventSetWait(FeBeWaitSet, -1, &raw mut event, 1, pg_sys::PG_WAIT_CLIENT);
        match event.events {
            // With TLS, the caller calls again, and `peek` above decides.
            pg_sys::WL_SOCKET_READABLE => Some(!is_encrypted),
            pg_sys::WL_LATCH_SET => {
                ResetLatch(pg_sys::MyLatch);
                Some(false)
            }
            _ => None,
        }
    }
}

/// The type of the next message. This fills PostgreSQL's buffer if it is empty.
pub(super) fn next_kind() -> Option<u8> {
    // SAFETY: called between two messages.
    unsafe {
        pq_startmsgread();
        let kind = pq_peekbyte();
        pq_endmsgread();
        // The end of the input is -1, and becomes `None`.
        kind.try_into().ok()
    }
}
