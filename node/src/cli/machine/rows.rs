//! `pgraft machine rows`: prints the rows of a machine, from a node or from a snapshot file.

use std::io::{BufWriter, Write as _, stdout};
use std::path::PathBuf;
use std::time::Duration;

use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Op};

use crate::{Connection, Error, exit_if_unwritten, outcome};

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Name of the machine.
    name: String,
    /// Name or number of a table. Default: all rows.
    table: Option<String>,
    /// Read this file of `pgraft snapshot save`. No node is needed.
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
}

pub(super) fn run(connection: &Connection, arguments: Arguments) -> Result<(), Error> {
    let Arguments { name, table, snapshot } = arguments;
    let mut out = BufWriter::with_capacity(64 << 10, stdout());
    let print = |text: &[u8]| exit_if_unwritten(out.write_all(text));
    match snapshot {
        Some(file) => {
            pgraft_node::saved_rows(&file, &name, table.as_deref(), print).map_err(Error::Other)?;
        }
        None => ask(connection, Op::Rows { machine: name, table }, print)?,
    }
    exit_if_unwritten(out.flush());
    Ok(())
}

fn ask(connection: &Connection, op: Op, mut print: impl FnMut(&[u8])) -> Result<(), Error> {
    let deadline = Duration::from_millis(connection.timeout.into());
    let mut client = Client::connect(&connection.socket, deadline)?;
    let mut answer = client.ask(op)?;
    while let Answer::Chunk(text) = answer {
        print(&text);
        answer = client.next_answer().map_err(|_| {
            let text = "the list is incomplete: the node has stopped answering, or the output was \
                        not read for a minute. Try again, and write it to a file";
            Error::Other(text.to_owned())
        })?;
    }
    match answer {
        Answer::Done => Ok(()),
        Answer::Failed(failure) => Err(Error::Failed(failure)),
        answer => outcome(answer).map(drop),
    }
}
