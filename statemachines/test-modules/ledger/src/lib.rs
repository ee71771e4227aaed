//! Accounts in several editions, most of which contain a slip. `pgraft_test_modules::Ledger`
//! selects the edition by changing one byte of the built module.
//!
//! A command has four bytes: the account, paid, owed, and the state. A query is an account, and
//! returns the other three. The command `t` starts a timer that fails while account 255 exists, and
//! otherwise writes account 254.

use pgraft_sdk::{
    Command, Context, Error, Machine, Manifest, Progress, Result, Trigger, scan, storage,
};

static MARK: [u8; 10] = *b"edition: 0";

const REORDERED: u8 = 1;
const WIDER: u8 = 2;
const CONVERTING: u8 = 3;
const DAMAGING: u8 = 4;
const DELETING: u8 = 5;
const FOREIGN: u8 = 6;
const FORGETFUL: u8 = 7;

fn edition() -> u8 {
    std::hint::black_box(&MARK)[9] - b'0'
}

/// The schema, and also the number of the table.
fn table() -> u8 {
    if edition() >= CONVERTING { 2 } else { 1 }
}

fn states() -> &'static [&'static str] {
    if edition() >= WIDER { &["open", "closed", "refunded"] } else { &["open", "closed"] }
}

/// Converts between the order of a command and that of a row.
fn ordered(row: &[u8]) -> Vec<u8> {
    assert!(usize::from(row[2]) < states().len(), "the state is unknown");
    if edition() == REORDERED { vec![row[1], row[0], row[2]] } else { row.to_vec() }
}

fn layout() -> String {
    let member = |name: &str, format: &str| format!(r#"{{"name":"{name}","format":{format}}}"#);
    let states: Vec<String> = states().iter().map(|name| member(name, "\"unit\"")).collect();
    let state = member("state", &format!(r#"{{"enum":[{}]}}"#, states.join(",")));
    let names = if edition() == REORDERED { ["owed", "paid"] } else { ["paid", "owed"] };
    let fields = names.map(|name| member(name, "\"u8\"")).join(",");
    let (number, value) = (table(), format!(r#"{{"struct":[{fields},{state}]}}"#));
    format!(r#"{{"tables":[{{"name":"accounts","number":{number},"key":"u8","value":{value}}}]}}"#)
}

/// The state machine.
pub struct Ledger;

impl Machine for Ledger {
    const NAME: &'static str = "ledger";

    fn manifest() -> Manifest {
        Manifest {
            name: if edition() == FOREIGN { "visits" } else { Self::NAME }.into(),
            version: format!("2.{}.0", edition()),
            schema: table().into(),
            migrates_from: 1,
            api: String::new(),
            keyed: false,
        }
    }

    fn apply(_: &Context, command: &Command) -> Result<Vec<u8>> {
        match &command.payload[..] {
            b"t" => storage::wake_at(1),
            [account] => drop(storage::delete(&[table(), *account])),
            [account, row @ ..] if row.len() == 3 => {
                storage::put(&[table(), *account], &ordered(row));
            }
            _ => return Err(Error::new(100, "malformed")),
        }
        Ok(Vec::new())
    }

    fn query(_: &Context, account: &[u8]) -> Result<Vec<u8>> {
        let row = storage::get(&[&[table()], account].concat());
        Ok(row.map_or(Vec::new(), |row| ordered(&row)))
    }

    fn react(_: &Context, _: &Trigger) -> Result<()> {
        assert!(storage::get(&[table(), 255]).is_none(), "account 255 exists");
        storage::put(&[table(), 254], &[1, 1, 0]);
        Ok(())
    }

    fn migrate(_: &Context, _: u32, _: u32) -> Result<Progress> {
        let next = scan(&[1], &[2]).next().filter(|_| edition() != FORGETFUL);
        let Some((key, row)) = next else { return Ok(Progress::Done) };
        storage::delete(&key);
        match edition() {
            DELETING | FOREIGN => {}
            DAMAGING => storage::put(&[2, key[1]], &[0, row[1], row[2]]),
            _ => storage::put(&[2, key[1]], &row),
        }
        Ok(Progress::More)
    }

    fn invariant(_: &Context) -> core::result::Result<(), String> {
        match scan(&[2], &[3]).find(|(_, row)| row[0] == 0) {
            Some((key, _)) => Err(format!("account {} has paid nothing", key[1])),
            None => Ok(()),
        }
    }
}

pgraft_sdk::export!(Ledger, layout = layout());
