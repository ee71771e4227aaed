//! Checks the JSON of a [`ServerStatus`], which other releases and the users' programs read. The
//! samples name every field, so a new field does not compile until it has a value here.

use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};

use super::*;
use crate::delay::DelayStatus;

/// The keys of the flat object. A new field adds its key, and no key may change.
const KEYS: &str = "\
    id name role voter copy far site zone replaced preferred running open timeline position \
    lag_bytes lag_seconds standbys blank catches_up fit drifted defects complete listens \
    archive_delay_seconds archive_leads_elsewhere note failures last_failure host http_port \
    replayed settings_version settings_failed pool_waits pool_failure serves_etcd fresh \
    fresh_delay_us certificate_expires shelves delay pgraft_version pgraft_commit \
    programs_replaced has_removed_wal era left_behind lacks_standbys failing consistent founds \
    kept cannot_delete slots failover_slots local_slots postgres";

fn full_postgres() -> PostgresStatus {
    PostgresStatus {
        version: 4,
        port: 5,
        cluster_name: "cluster_name".into(),
        started_ms: 6,
        pending_restart: vec!["pending_restart".into()],
        lowers: true,
        not_in_force: vec!["not_in_force".into()],
    }
}

fn full_wal() -> WalStatus {
    WalStatus {
        timeline: Some(Timeline(7)),
        flush_lsn: Some(Lsn(8)),
        replay_lsn: Some(Lsn(9)),
        lag_bytes: Some(10),
        lag_seconds: Some(11),
        standbys: vec![StandbyLag {
            id: 12,
            name: "name".into(),
            site: "site".into(),
            bytes: 13,
            seconds: 14,
        }],
        catches_up: true,
        fresh: Some(true),
        fresh_delay_us: Some(15),
        has_removed_wal: true,
    }
}

fn full_health() -> HealthStatus {
    HealthStatus {
        blank: true,
        fit: true,
        drifted: true,
        defects: vec![Defect { kind: "kind".to_owned().into(), text: "text".into() }],
        complete: true,
        consistent: true,
        lacks_standbys: true,
        failing: true,
        failures: 16,
        last_failure: "last_failure".into(),
    }
}

fn full_server() -> ServerStatus {
    ServerStatus {
        id: 1,
        name: "name".into(),
        role: Role::Standby,
        running: true,
        open: true,
        listens: true,
        note: "note".into(),
        delay: Some(DelayStatus { ms: 2, held: true, replayed_us: 3 }),
        postgres: full_postgres(),
        membership: MembershipStatus {
            voter: true,
            copy: true,
            remote: true,
            site: "site".into(),
            zone: "zone".into(),
            preferred: true,
            replaced: true,
            founds: true,
        },
        wal: full_wal(),
        health: full_health(),
        archiver: ArchiverStatus { delay_seconds: 17, leads_elsewhere: true },
        settings: SettingsStatus { version: Some(18), failed: true },
        pool: PoolStatus { waits: true, failure: Some("failure".to_owned().into()) },
        eras: EraStatus {
            current: Some(Era(19)),
            recorded: Some(vec![Era(20)]),
            kept: vec![Era(21)],
            left_behind: true,
            cannot_delete: true,
        },
        slots: SlotStatus {
            physical: vec!["physical".into()],
            failover: Some(vec!["failover".into()]),
            local: vec!["local".into()],
        },
        process: ProcessStatus {
            host: "host".into(),
            http_port: Some(22),
            serves_etcd: true,
            certificate_expires: Some(23),
            pgraft_version: Some("pgraft_version".into()),
            pgraft_commit: Some("pgraft_commit".into()),
            programs_replaced: Some(true),
        },
    }
}

/// Collects the keys of an object with their repetitions, which a `serde_json::Value` would hide.
struct KeyCollector;

impl<'de> Visitor<'de> for KeyCollector {
    type Value = Vec<String>;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<String>, A::Error> {
        let mut keys = Vec::new();
        while let Some((key, IgnoredAny)) = map.next_entry()? {
            keys.push(key);
        }
        Ok(keys)
    }
}

fn written_keys(value: &impl Serialize) -> Vec<String> {
    let json = serde_json::to_string(value).unwrap();
    let mut keys = serde_json::Deserializer::from_str(&json).deserialize_map(KeyCollector).unwrap();
    keys.sort_unstable();
    keys
}

fn expected_keys() -> Vec<&'static str> {
    // A set, so that a repeated key fails the test even if somebody lists it twice.
    std::collections::BTreeSet::from_iter(KEYS.split_whitespace()).into_iter().collect()
}

#[test]
fn a_status_has_each_flat_key_once_and_reads_back_equal() {
    let status = full_server();
    assert_eq!(written_keys(&status), expected_keys());
    let json = serde_json::to_string(&status).unwrap();
    assert_eq!(serde_json::from_str::<ServerStatus>(&json).unwrap(), status);
}

#[test]
fn two_groups_with_the_same_key_are_noticed() {
    #[derive(Serialize)]
    struct Clashing {
        #[serde(flatten)]
        status: ServerStatus,
        #[serde(flatten)]
        second_pool: PoolStatus,
    }
    let mut keys =
        written_keys(&Clashing { status: full_server(), second_pool: full_server().pool });
    assert_ne!(keys, expected_keys());
    keys.dedup();
    assert_eq!(keys, expected_keys());
}
