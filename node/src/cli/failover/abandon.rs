//! `pgraft failover abandon`, which makes this server an ordinary one outside of its cluster. A
//! person at a terminal first sees what can be lost, and must agree.

use std::io::IsTerminal;

use pgraft_run_types::control::Request;
use serde_json::Value;

use super::{OLDER_RUN, PROMOTION_TIME, begin, carry_out, confirm};
use crate::{Connection, Error};

pub(super) fn run(connection: &Connection) -> Result<(), Error> {
    if connection.json || !std::io::stdin().is_terminal() {
        return carry_out(connection, &Request::Abandon, PROMOTION_TIME);
    }
    match begin(connection, Request::CheckAbandon, Value::Null) {
        Ok(shown) => {
            eprintln!("{}", shown.message);
            confirm()?;
            // `consent` tells `pgraft run` to which losses the person has agreed.
            println!("{}", begin(connection, Request::Abandon, shown.consent)?.message);
            Ok(())
        }
        // An older `pgraft run` cannot list the losses. A general warning replaces them, so that
        // nobody must restart the service in an emergency.
        Err(Error::Other(why)) if why == OLDER_RUN => {
            eprintln!("this server will leave its cluster, and may lack acknowledged commits");
            confirm().and_then(|()| carry_out(connection, &Request::Abandon, PROMOTION_TIME))
        }
        Err(error) => Err(error),
    }
}
