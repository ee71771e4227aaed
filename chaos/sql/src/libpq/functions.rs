//! Loads libpq at its first use, so that neither the build nor the other commands need it.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::OnceLock;

/// A `PGconn`, `PGresult` or `PGcancel`.
pub(super) type Handle = *mut c_void;
pub(super) type Text = *const c_char;

/// `PQconninfoOption`.
#[repr(C)]
pub(super) struct Setting {
    pub(super) keyword: Text,
    _defaults: [Text; 2],
    pub(super) value: Text,
    _labels: [Text; 2],
    _width: c_int,
}

macro_rules! functions {
    ($($field:ident = $name:literal ($($argument:ty),*) $(-> $result:ty)?;)*) => {
        pub(super) struct Functions {
            $(pub(super) $field: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        fn load() -> Option<Functions> {
            // SAFETY: the library is never closed, and the types are those of libpq-fe.h.
            unsafe {
                let found = |pointer: Handle| (!pointer.is_null()).then_some(pointer);
                let library = found(libc::dlopen(c"libpq.so.5".as_ptr(), libc::RTLD_NOW))?;
                let symbol = |name: &CStr| found(libc::dlsym(library, name.as_ptr()));
                Some(Functions {
                    $($field: std::mem::transmute::<
                        Handle,
                        unsafe extern "C" fn($($argument),*) $(-> $result)?,
                    >(symbol($name)?),)*
                })
            }
        }
    };
}

functions! {
    connect = c"PQconnectdbParams"(*const Text, *const Text, c_int) -> Handle;
    connect_start = c"PQconnectStartParams"(*const Text, *const Text, c_int) -> Handle;
    finish = c"PQfinish"(Handle);
    status = c"PQstatus"(Handle) -> c_int;
    error_message = c"PQerrorMessage"(Handle) -> Text;
    host = c"PQhost"(Handle) -> Text;
    port = c"PQport"(Handle) -> Text;
    settings = c"PQconninfo"(Handle) -> *mut Setting;
    free_settings = c"PQconninfoFree"(*mut Setting);
    on_notice = c"PQsetNoticeProcessor"(Handle, extern "C" fn(Handle, Text), Handle) -> Handle;
    socket = c"PQsocket"(Handle) -> c_int;
    send_query = c"PQsendQuery"(Handle, Text) -> c_int;
    consume_input = c"PQconsumeInput"(Handle) -> c_int;
    is_busy = c"PQisBusy"(Handle) -> c_int;
    result = c"PQgetResult"(Handle) -> Handle;
    result_status = c"PQresultStatus"(Handle) -> c_int;
    error_field = c"PQresultErrorField"(Handle, c_int) -> Text;
    rows = c"PQntuples"(Handle) -> c_int;
    columns = c"PQnfields"(Handle) -> c_int;
    value = c"PQgetvalue"(Handle, c_int, c_int) -> Text;
    clear = c"PQclear"(Handle);
    new_cancel = c"PQgetCancel"(Handle) -> Handle;
    cancel = c"PQcancel"(Handle, *mut c_char, c_int) -> c_int;
    free_cancel = c"PQfreeCancel"(Handle);
}

pub(super) fn functions() -> Result<&'static Functions, String> {
    static LOADED: OnceLock<Option<Functions>> = OnceLock::new();
    let missing = "PostgreSQL's client library libpq.so.5 cannot be loaded; install the package \
                   libpq5 or libpq, or name its folder in LD_LIBRARY_PATH";
    LOADED.get_or_init(load).as_ref().ok_or_else(|| missing.to_owned())
}
