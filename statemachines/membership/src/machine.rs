//! Implements the [`Machine`] trait: loads the member list, runs the command, and stores the
//! result.
//!
//! Rows: `n` contains the next free id, `c` the current change, and `m` followed by an id (big
//! endian) a member. `l` followed by an id is empty: only a client may promote this member. `u`
//! followed by an id is empty, too: this id may return after its removal.

use pgraft_sdk::codec::{CodecError, Reader, Writer};
use pgraft_sdk::{
    Command as Call, Context, Error, Machine, Result, Trigger, effects, events, log, prefix_end,
    scan, storage,
};

use crate::list::{Change, Decision, List};
use crate::rejection::Rejection;
use crate::{CONF_CHANGE, Command, Genesis, Member, Query, Reply, Role, TOPIC};

const NEXT_ID: &[u8] = b"n";
const CHANGE: &[u8] = b"c";
const MEMBERS: &[u8] = b"m";
const LEARNERS: &[u8] = b"l";
const UNUSED: &[u8] = b"u";

/// The membership state machine.
pub struct Membership;

impl Machine for Membership {
    const NAME: &'static str = "membership";
    const VERSION: &'static str = "1.3.0";
    const SCHEMA: u32 = 1;

    fn init(_ctx: &Context, config: &[u8]) -> Result<()> {
        let genesis = Genesis::decode(config).map_err(Rejection::from)?;
        let list = List::begin(&genesis)?;
        write_next_id(list.next_id);
        for member in list.members.values() {
            storage::put(&member_row(member.id), &member.encode());
        }
        Ok(())
    }

    fn check(_ctx: &Context, call: &Call) -> Result<()> {
        let command = Command::decode(&call.payload).map_err(Rejection::from)?;
        load().decide(&command)?;
        Ok(())
    }

    fn apply(_ctx: &Context, call: &Call) -> Result<Vec<u8>> {
        let command = Command::decode(&call.payload).map_err(Rejection::from)?;
        let mut list = load();
        let Decision { reply, member, request } = list.decide(&command)?;
        if let Some(member) = member {
            write_marks(&command, member.id);
            if let Some((request, from)) = request {
                let effect = effects::request(CONF_CHANGE, &request.encode());
                write_change(&mut list, Some(Change { effect, id: member.id, from }));
            }
            write_member(&mut list, member);
        }
        list.assert_invariants();
        Ok(reply.encode())
    }

    fn react(_ctx: &Context, what: &Trigger) -> Result<()> {
        let Trigger::EffectDone((effect, outcome)) = what else { return Ok(()) };
        let mut list = load();
        let Some(member) = list.finish(*effect, outcome.is_ok()) else {
            log::write(log::Level::Warn, &format!("outcome of unknown effect {effect}"));
            return Ok(());
        };
        if let Err(Error { code, message }) = outcome {
            let id = member.id;
            let line = format!("the leader could not change member {id}: {message} (code {code})");
            log::write(log::Level::Warn, &line);
        }
        write_change(&mut list, None);
        write_member(&mut list, member);
        list.assert_invariants();
        Ok(())
    }

    fn query(_ctx: &Context, request: &[u8]) -> Result<Vec<u8>> {
        match Query::decode(request).map_err(Rejection::from)? {
            Query::Members => Ok(Reply::Members(load().members()).encode()),
            Query::Learners => {
                let mut members = load().members();
                members.retain(|member| storage::size_of(&learner_row(member.id)).is_some());
                Ok(Reply::Members(members).encode())
            }
        }
    }
}

fn member_row(id: u64) -> Vec<u8> {
    [MEMBERS, &id.to_be_bytes()].concat()
}

fn learner_row(id: u64) -> Vec<u8> {
    [LEARNERS, &id.to_be_bytes()].concat()
}

/// Updates the empty rows of the member that `command` changes.
fn write_marks(command: &Command, id: u64) {
    let unused = [UNUSED, &id.to_be_bytes()].concat();
    match command {
        Command::Add { .. } | Command::AddLearner { .. } => {
            storage::put(&unused, &[]);
            storage::delete(&learner_row(id));
        }
        Command::Announce { .. } | Command::Promote { .. } | Command::Demote { .. } => {
            storage::delete(&unused);
        }
        Command::Remove { .. } | Command::Update { .. } | Command::Rename { .. } => {}
    }
    if let Command::AddLearner { .. } | Command::Demote { .. } = command {
        storage::put(&learner_row(id), &[]);
    }
}

fn load() -> List {
    let next_id = storage::get(NEXT_ID).map_or(1, |row| {
        u64::from_le_bytes(row[..].try_into().expect("only this machine writes its rows"))
    });
    let change = storage::get(CHANGE)
        .map(|row| decode_change(&row).expect("only this machine writes its rows"));
    let mut list = List { next_id, change, ..List::default() };
    for (_, row) in scan(MEMBERS, &prefix_end(MEMBERS)) {
        let member = Member::decode(&row).expect("only this machine writes its rows");
        list.members.insert(member.id, member);
    }
    for (key, _) in scan(UNUSED, &prefix_end(UNUSED)) {
        let id = key[UNUSED.len()..].try_into().expect("only this machine writes its rows");
        list.unused.insert(u64::from_be_bytes(id));
    }
    list
}

fn write_next_id(next_id: u64) {
    storage::put(NEXT_ID, &next_id.to_le_bytes());
}

fn write_member(list: &mut List, member: Member) {
    let row = member.encode();
    storage::put(&member_row(member.id), &row);
    events::emit(TOPIC, &row);
    if member.id >= list.next_id {
        list.next_id = member.id + 1;
        write_next_id(list.next_id);
    }
    list.members.insert(member.id, member);
}

fn write_change(list: &mut List, change: Option<Change>) {
    match change {
        Some(change) => storage::put(CHANGE, &encode_change(change)),
        None => assert!(storage::delete(CHANGE), "the change that ends was stored"),
    }
    list.change = change;
}

fn encode_change(change: Change) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.u64(change.effect).u64(change.id).u8(change.from as u8);
    writer.finish()
}

fn decode_change(row: &[u8]) -> Result<Change, CodecError> {
    let mut reader = Reader::new(row);
    let (effect, id) = (reader.u64("effect")?, reader.u64("id")?);
    let from = Role::ALL.get(usize::from(reader.u8("role")?)).copied();
    reader.end()?;
    Ok(Change { effect, id, from: from.ok_or(reader.error("role"))? })
}
