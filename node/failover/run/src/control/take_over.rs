//! Begins a take-over on the server that founds the new cluster of nodes.

use std::io::Write;

use pgraft_client::rpc::{Answer, Op};
use pgraft_client::{Client, socket};
use pgraft_failover::SiteChange;

use crate::files;
use crate::generation::{self, Stage};
use crate::jobs::Jobs;
use crate::node::REQUEST_LIMIT;
use crate::scope::aside;
use crate::trouble::{At, Result, passing};

/// The take-over has begun when this returns, and goes on after a crash.
pub(super) async fn begin_founding(server: &Jobs, change: SiteChange) -> Result<()> {
    let SiteChange::TakeOver { generation, .. } = change.clone() else {
        return passing("this is no take-over");
    };
    let is_new = || match server.transition() {
        None if generation.rank().0 > server.generation().rank().0 => Ok(()),
        text => passing(text.unwrap_or_else(|| "another take-over came first".to_owned())),
    };
    let _turn = server.founding.lock().await;
    is_new()?;
    let report = server.node.report(Op::Status).await?;
    let nodes = report.current_members().map(|it| (it.id, (it.name.clone(), it.address.clone())));
    let stage = Stage::Founding { change, nodes: nodes.collect() };
    let Some(record) = server.record_for(generation.clone(), stage) else {
        return passing("this server does not know its cluster yet; try again");
    };
    let (options, stored) = (&server.surroundings().options, record.clone());
    let save = || {
        let path = generation::snapshot(options);
        let mut node = Client::connect(&options.data_dir.join(socket::NAME), REQUEST_LIMIT * 20)?;
        files::stream(&path, |file| {
            let mut answer = node.ask(Op::Snapshot { stale: true })?;
            while let Answer::Chunk(chunk) = answer {
                file.write_all(&chunk).at(&path)?;
                answer = node.next_answer()?;
            }
            match answer {
                Answer::Done => Ok(()),
                other => passing(format!("the node has given no snapshot: {other:?}")),
            }
        })
    };
    aside(save).await?;
    is_new()?;
    // No other server may hear of it before it is on disk, because they would wait for this one.
    aside(move || generation::write(options, Some(&stored))).await?;
    if is_new().is_ok() {
        server.adopt(record);
    }
    Ok(())
}
