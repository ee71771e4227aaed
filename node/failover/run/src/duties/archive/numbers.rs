//! Tells the machine which timelines other programs have begun in the archive, for example in the
//! test of a backup. The archive would refuse the files of a second timeline with such a number.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::lookup;
use crate::duties::Duties;
use crate::scope::in_time;
use crate::trouble::Result;

const PAUSE: Duration = Duration::from_secs(30);
/// How long a planned change of the primary waits for the archive.
const BRIEF: Duration = Duration::from_secs(3);

/// `pgdata` is any data directory of the cluster's database.
async fn report(server: &Duties, pgdata: &Path) -> Result<()> {
    let Some(known) = server.keeper().last_taken_timeline() else { return Ok(()) };
    let archives =
        server.last_instance().is_none_or(|it| it.configured.get("archive_mode") != "off");
    let has_archive = archives && !server.setting("restore_command").await?.is_empty();
    let taken = if has_archive { lookup::last_timeline(server, pgdata, known).await? } else { 0 };
    if taken > known {
        tracing::warn!(
            "another server has archived timeline {taken}, so the next primary skips that number"
        );
    }
    // A program that streams the WAL gets no placeholders.
    let skips_one = has_archive && super::marks(server).is_some() && server.own_slots().is_empty();
    let command = server.keeper().report_of_archive(taken, skips_one);
    match command {
        Some(command) => server.node.command(&command).await.map(drop),
        None => Ok(()),
    }
}

pub(crate) async fn ask_briefly(server: &Duties, pgdata: &Path) {
    if let Err(why) = in_time(BRIEF, report(server, pgdata)).await {
        tracing::warn!("the archive has not said which timelines it has: {why}");
    }
}

/// `last` has the epoch, the number of slots and the time of the last report.
pub(crate) async fn watch(
    server: &Duties,
    last: &mut Option<((u64, usize), Instant)>,
) -> Result<()> {
    let now = (server.keeper().epoch(), server.own_slots().len());
    if server.keeper().takes_commits()
        && last.is_none_or(|(then, at)| then != now || at.elapsed() > PAUSE)
    {
        report(server, &server.options.pgdata).await?;
        *last = Some((now, Instant::now()));
    }
    Ok(())
}
