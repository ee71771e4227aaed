//! `pgraft failover abandon`. A person at a terminal first sees its losses.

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
            println!("{}", begin(connection, Request::Abandon, shown.consent)?.message);
            Ok(())
        }
        // An emergency is no time for a restart of the service.
        Err(Error::Other(why)) if why == OLDER_RUN => {
            eprintln!("this server will leave its cluster, and may lack acknowledged commits");
            confirm().and_then(|()| carry_out(connection, &Request::Abandon, PROMOTION_TIME))
        }
        Err(error) => Err(error),
    }
}
