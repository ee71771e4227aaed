//! Keeps the history file of the present timeline intact while PostgreSQL runs.
//!
//! PostgreSQL never changes that file, and does not miss it. But at a promotion it copies the file
//! into the next history. Without these lines, the other servers would take their own WAL for that
//! of another cluster.

use super::Duties;
use crate::files;
use crate::postgres::timelines::Timelines;
use crate::scope::aside;
use crate::trouble::Result;

/// A process of PostgreSQL and its timeline, with the history file as it was first read.
type Known = Option<((u32, u32), Vec<u8>)>;

pub(super) async fn keep(server: &Duties, known: &mut Known) -> Result<()> {
    let (pid, timeline) = (server.running()?.pid, server.keeper().flushed().timeline);
    let path = Timelines::of(&server.options.pgdata).history_file(timeline);
    let (found, path) = aside(move || (files::read(&path), path)).await;
    let Some((_, text)) = known.clone().filter(|(of, _)| *of == (pid, timeline)) else {
        *known = found?.filter(|text| !text.is_empty()).map(|text| ((pid, timeline), text));
        return Ok(());
    };
    if found.ok().flatten().as_ref() != Some(&text) {
        // The new file must not inherit the permissions of the old one.
        let write = move || files::replace(&path, |fresh| files::write(fresh, text)).map(|()| path);
        let path = aside(write).await?;
        tracing::warn!("wrote {} again; it was missing, changed or unreadable", path.display());
    }
    Ok(())
}
