//! Asks the archive with `restore_command` whether it has a file.

use std::process::Stdio;
use std::time::Duration;

use crate::duties::Duties;
use crate::files;
use crate::postgres::children::run_tool;
use crate::postgres::marks::{Marks, Name};
use crate::scope::{aside, in_time};
use crate::trouble::Result;

/// The name that PostgreSQL gives `restore_command`. A primary does not use it.
pub(crate) const INCOMING: &str = "pg_wal/RECOVERYXLOG";
const LIMIT: Duration = Duration::from_secs(30);

/// `restore_command` for one file, as PostgreSQL would run it.
pub(crate) fn command_line(setting: &str, name: &str, to: &str) -> String {
    let fill =
        |part: &str| part.replace("%f", name).replace("%p", to).replace("%r", &"0".repeat(24));
    Vec::from_iter(setting.split("%%").map(fill)).join("%")
}

/// A segment must be equal to ours. Any history file will do, because it only has to keep the
/// numbers of the timelines free of gaps: that of the present timeline lists all its ancestors.
pub(super) async fn is_archived(server: &Duties, marks: &Marks, name: Name) -> Result<bool> {
    let (setting, pgdata) = (server.setting("restore_command").await?, &server.options.pgdata);
    if setting.is_empty() {
        return Ok(false);
    }
    let (own, incoming) = (marks.file(name), pgdata.join(INCOMING));
    let line = command_line(&setting, &marks.text(name), INCOMING);
    let mut command = server.programs.shell(&line, pgdata);
    command.current_dir(pgdata).env("PGBACKREST_ARCHIVE_ASYNC", "n").stderr(Stdio::null());
    let is_fetched = in_time(LIMIT, run_tool("restore_command", &mut command)).await.is_ok();
    aside(move || {
        let theirs = files::read(&incoming)?.filter(|it| is_fetched && !it.is_empty());
        files::remove(&incoming)?;
        Ok(theirs.is_some_and(|theirs| {
            matches!(name, Name::History(_)) || files::required(&own).is_ok_and(|it| it == theirs)
        }))
    })
    .await
}
