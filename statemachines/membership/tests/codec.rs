//! Tests that every encoding can be decoded, and that invalid bytes are refused without a panic.

use pgraft_membership::{
    Command, ConfRequest, ConfRequestKind, Genesis, Member, Query, Reply, Role,
};

/// Generates random values.
struct Rng(pgraft_random::Rng);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0.below(end)
    }

    fn number(&mut self) -> u64 {
        let bits = self.below(65);
        if bits == 64 { u64::MAX } else { self.below(u64::MAX) & ((1 << bits) - 1) }
    }

    fn text(&mut self) -> String {
        (0..self.below(20)).map(|_| char::from(b' ' + self.below(90) as u8)).collect()
    }

    fn member(&mut self) -> Member {
        Member {
            id: self.number(),
            name: self.text(),
            address: self.text(),
            role: Role::ALL[self.below(6) as usize],
            incarnation: u128::from(self.number()) << self.below(65),
        }
    }

    fn members(&mut self) -> Vec<Member> {
        (0..self.below(5)).map(|_| self.member()).collect()
    }

    fn command(&mut self) -> Command {
        let id = self.number();
        match self.below(5) {
            0 => Command::Add { id, name: self.text(), address: self.text() },
            1 => Command::Remove { id },
            2 => Command::Promote { id },
            3 => Command::Update { id, address: self.text() },
            _ => Command::Announce { id, incarnation: u128::from(self.number()) << 64 },
        }
    }

    fn reply(&mut self) -> Reply {
        match self.below(3) {
            0 => Reply::Done,
            1 => Reply::Added { id: self.number() },
            _ => Reply::Members(self.members()),
        }
    }

    fn request(&mut self) -> ConfRequest {
        use ConfRequestKind::{AddLearner, AddVoter, Remove};
        let kinds = [AddVoter, AddLearner, Remove];
        let changes = 0..self.below(4);
        ConfRequest {
            changes: changes.map(|_| (kinds[self.below(3) as usize], self.number())).collect(),
        }
    }
}

/// Decodes the bytes as every type. If one succeeds, encoding the result must give the same bytes.
fn decode_all(bytes: &[u8]) {
    if let Ok(value) = Command::decode(bytes) {
        assert_eq!(value.encode(), bytes);
    }
    if let Ok(value) = Query::decode(bytes) {
        assert_eq!(value.encode(), bytes);
    }
    if let Ok(value) = Reply::decode(bytes) {
        assert_eq!(value.encode(), bytes);
    }
    if let Ok(value) = Genesis::decode(bytes) {
        assert_eq!(value.encode(), bytes);
    }
    if let Ok(value) = Member::decode(bytes) {
        assert_eq!(value.encode(), bytes);
    }
    if let Ok(value) = ConfRequest::decode(bytes) {
        assert_eq!(value.encode(), bytes);
    }
}

#[test]
fn values_are_decoded_and_invalid_bytes_do_not_panic() {
    let seed = 1;
    println!("seed {seed}");
    let mut rng = Rng(pgraft_random::Rng::new(seed));
    for _ in 0..2000 {
        let command = rng.command();
        assert_eq!(Command::decode(&command.encode()), Ok(command.clone()));
        let reply = rng.reply();
        assert_eq!(Reply::decode(&reply.encode()), Ok(reply.clone()));
        let genesis = Genesis { members: rng.members() };
        assert_eq!(Genesis::decode(&genesis.encode()), Ok(genesis.clone()));
        let request = rng.request();
        assert_eq!(ConfRequest::decode(&request.encode()), Ok(request.clone()));
        for mut bytes in [command.encode(), reply.encode(), genesis.encode(), request.encode()] {
            for _ in 0..4 {
                let at = rng.below(bytes.len() as u64) as usize;
                bytes[at] = rng.below(256) as u8;
                decode_all(&bytes);
            }
            bytes.truncate(rng.below(bytes.len() as u64) as usize);
            decode_all(&bytes);
        }
    }
}

#[test]
fn a_list_longer_than_the_input_is_refused() {
    // A reply of type 3 (members) that claims 2^62 members.
    let bytes = [1, 3, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x40];
    assert!(Reply::decode(&bytes).is_err());
}

#[test]
fn a_number_has_one_encoding() {
    // Removal of member 1, with the id encoded in one byte (valid) and in two bytes (invalid).
    assert_eq!(Command::decode(&[1, 2, 1]), Ok(Command::Remove { id: 1 }));
    assert!(Command::decode(&[1, 2, 0x81, 0]).is_err());
}
