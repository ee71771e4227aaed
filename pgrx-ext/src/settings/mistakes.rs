//! Finds misspelled names and values of the settings that restrict access.
//!
//! PostgreSQL only logs a warning for them, and uses the default, which restricts nothing. Until
//! the extension defines a setting, PostgreSQL keeps its line of postgresql.conf as a text (a
//! *placeholder*). So the mistakes must be read before the settings are defined.

use std::ffi::CStr;

use pgrx::prelude::*;

use pgraft_core::settings::misspelled_restriction;

/// The restricting settings that are on or off.
const SWITCHES: [&str; 2] = ["client_cert_auth", "guard_commits"];

/// A line of the configuration that was probably meant to restrict access.
pub(crate) struct Mistake {
    /// The right name of the setting, without the prefix.
    pub(crate) setting: &'static str,
    pub(crate) message: String,
}

/// The mistakes in the settings that are not defined yet. Call it in the postmaster.
pub(crate) fn find() -> Vec<Mistake> {
    let placeholders = all_settings().iter().filter_map(|&variable| {
        // SAFETY: PostgreSQL's list contains valid settings, with null-terminated names and values.
        unsafe {
            if (*variable).flags.cast_unsigned() & pg_sys::GUC_CUSTOM_PLACEHOLDER == 0 {
                return None;
            }
            let name = (*variable).name;
            let value = pg_sys::GetConfigOption(name, false, false);
            mistake(&CStr::from_ptr(name).to_string_lossy(), CStr::from_ptr(value))
        }
    });
    placeholders.collect()
}

fn mistake(full_name: &str, value: &CStr) -> Option<Mistake> {
    let full_name = full_name.to_ascii_lowercase();
    let name = full_name.strip_prefix("pgraft.")?;
    if let Some(setting) = misspelled_restriction(name) {
        let message = format!("there is no setting {full_name}; write pgraft.{setting}");
        return Some(Mistake { setting, message });
    }
    let setting = SWITCHES.into_iter().find(|switch| *switch == name)?;
    let message = format!("setting {name} is \"{}\", allowed are on, off", value.to_string_lossy());
    boolean(value).is_none().then_some(Mistake { setting, message })
}

/// Reads a text as PostgreSQL reads a setting that is on or off.
pub(super) fn boolean(text: &CStr) -> Option<bool> {
    let mut value = false;
    // SAFETY: the text is null-terminated, and `value` is on this stack.
    unsafe { pg_sys::parse_bool(text.as_ptr(), &raw mut value) }.then_some(value)
}

/// All settings of the server. The list is valid until another setting is defined.
fn all_settings<'a>() -> &'a [*mut pg_sys::config_generic] {
    #[cfg(any(feature = "pg14", feature = "pg15"))]
    // SAFETY: called on PostgreSQL's thread.
    let (list, count) = unsafe { (pg_sys::get_guc_variables(), pg_sys::GetNumConfigOptions()) };
    #[cfg(not(any(feature = "pg14", feature = "pg15")))]
    let (list, count) = {
        let mut count = 0;
        // SAFETY: called on PostgreSQL's thread; `count` is on this stack.
        (unsafe { pg_sys::get_guc_variables(&raw mut count) }, count)
    };
    // SAFETY: the list has this length.
    unsafe { std::slice::from_raw_parts(list, count.unsigned_abs() as usize) }
}
