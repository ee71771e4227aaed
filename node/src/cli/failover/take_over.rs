//! `pgraft failover take-over`. The `pgraft run` that accepts the request starts again in its
//! course, so this command watches the result.

use pgraft_run_types::control::{Overview, Request, Response};
use serde_json::json;
use tokio::time::Instant;

use super::{PAUSE, PROMOTION_TIME, QUESTION_TIME, WAIT_TIME, ask, send, unexpected};
use crate::{Connection, Error};

pub(super) fn run(connection: &Connection, lose_commits: bool) -> Result<(), Error> {
    let before = match send(connection, &Request::Own, QUESTION_TIME)? {
        Response::Servers(overview) => overview.take_overs,
        other => return Err(unexpected(&other)),
    };
    let loss = match send(connection, &Request::TakeOver { lose_commits }, PROMOTION_TIME)? {
        Response::Done { message, .. } => message,
        other => return Err(unexpected(&other)),
    };
    if !connection.json {
        println!("{loss}");
    }
    let began = Instant::now();
    loop {
        let state = match ask(&connection.socket, &Request::Servers, QUESTION_TIME) {
            Ok(Response::Servers(Overview {
                problem: None,
                primary: Some(name),
                take_overs,
                ..
            })) if take_overs > before => {
                let message = format!("{name} is the primary");
                connection
                    .print(&json!({ "message": message, "name": name, "loss": loss }), &message);
                return Ok(());
            }
            Ok(Response::Servers(overview)) => overview.problem.unwrap_or_default(),
            Ok(other) => return Err(unexpected(&other)),
            Err(why) => why,
        };
        if began.elapsed() > WAIT_TIME {
            return Err(Error::Other(format!(
                "the take-over goes on, but no server takes commits yet: {state}"
            )));
        }
        std::thread::sleep(PAUSE);
    }
}
