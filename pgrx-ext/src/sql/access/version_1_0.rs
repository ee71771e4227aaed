//! In version 1.0 of the extension, `EXECUTE` on a function for keys was the right to use it with
//! all keys. That holds while a database has this version. The update to 1.3 lists the grants of
//! that time in a view.

use pgrx::prelude::*;

const VERSION: &str = "SELECT extversion FROM pg_extension WHERE extname = 'pgraft'";

/// Whether the current role, which may execute this function, may use it with all keys.
pub(super) fn allows(function: &str) -> bool {
    // SAFETY: called inside a statement, with static strings. An error restores the setting, too.
    let level = unsafe {
        let level = pg_sys::NewGUCNestLevel();
        // The caller could have an operator of its own.
        pg_sys::set_config_option(
            c"search_path".as_ptr(),
            c"pg_catalog, pg_temp".as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_SAVE,
            true,
            0,
            false,
        );
        level
    };
    let allows = match first_text(VERSION).as_deref() {
        Some("1.0") => true,
        None | Some("1.1" | "1.2") => false,
        Some(_) => first_text(&format!(
            "SELECT function FROM pgraft.execute_grants WHERE function = '{function}'
                AND (role IS NULL OR pg_has_role(role, 'USAGE'))"
        ))
        .is_some(),
    };
    // SAFETY: ends the level that began above.
    unsafe { pg_sys::AtEOXact_GUC(true, level) };
    allows
}

fn first_text(query: &str) -> Option<String> {
    Spi::connect(|client| client.select(query, Some(1), &[]).ok()?.first().get_one().ok()?)
}
