//! `pgraft failover take-over`, with which the surviving servers form a new Raft cluster after the
//! loss of a majority or of a site. `pgraft run` restarts during a take-over. So this command polls
//! until a server takes commits, and tolerates failed connections meanwhile.

use pgraft_run_types::control::{Request, StartedCommand};
use pgraft_run_types::eras::CommandProgress;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{PAUSE, WAIT_TIME, begin, data};
use crate::{Connection, Error};

pub(super) fn run(connection: &Connection, lose_commits: bool) -> Result<(), Error> {
    let StartedCommand { message: loss, goal, .. } =
        begin(connection, Request::TakeOver { lose_commits }, Value::Null)?;
    if !connection.json {
        println!("{loss}");
    }
    let began = Instant::now();
    loop {
        let state = match data(connection, &Request::Watch(goal.clone())) {
            Ok(CommandProgress { failure: Some(why), .. }) => return Err(Error::Other(why)),
            Ok(CommandProgress { is_running: false, lines, name, .. }) => {
                let message = lines.concat();
                connection
                    .print(&json!({ "message": message, "name": name, "loss": loss }), &message);
                return Ok(());
            }
            Ok(CommandProgress { lines, .. }) => lines.concat(),
            Err(why) => why.to_string(),
        };
        if began.elapsed() > WAIT_TIME {
            return Err(Error::Other(format!(
                "the take-over goes on, but no server takes commits yet: {state}"
            )));
        }
        std::thread::sleep(PAUSE);
    }
}
