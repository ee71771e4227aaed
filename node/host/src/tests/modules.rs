//! Which modules can be loaded, and the cache of compiled code.

use pgraft_engine::{Options, Place};
use pgraft_replica::ConfState;
use pgraft_store::Meta;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use super::fixtures::{Compiled, Node, bootstrap, count, modules, node as node_id, to};
use super::probe;
use crate::{Code, CodeCache, Fault, LoadedModules};

fn probe_module() -> Compiled {
    Compiled::new("probe", probe::component(), Options::default())
}

fn load(code: Code<'_>) -> Result<(), String> {
    match LoadedModules::new(Place::Simulation, &[code]) {
        Ok(_) => Ok(()),
        Err(Fault::Module { why, .. } | Fault::Code { why, .. }) => Err(why),
        Err(fault) => panic!("{fault}"),
    }
}

#[test]
fn compiled_code_with_a_flipped_byte_is_refused() {
    let mut module = probe_module();
    let sha256 = module.code().compiled_sha256;
    let middle = module.compiled.len() / 2;
    module.compiled[middle] ^= 1;
    let code = Code { compiled_sha256: sha256, ..module.code() };
    assert!(load(code).unwrap_err().contains("damaged"));
}

#[test]
fn an_invalid_module_is_refused() {
    for garbage in [&b"not compiled"[..], &b""[..], &b"\x7fELF"[..]] {
        let compiled_sha256 = Sha256::digest(garbage).into();
        let code = Code { name: "x", component: b"", compiled: garbage, compiled_sha256 };
        load(code).unwrap_err();
    }
}

#[test]
fn code_for_another_engine_is_refused() {
    let other = Options { copy_on_write: false, ..Options::default() };
    let module = Compiled::new("probe", probe::component(), other);
    load(module.code()).unwrap_err();
}

/// The compiler drops optimised code if its stack frames are too large for the depth counter. This
/// must not happen to our own modules.
#[test]
fn our_modules_stay_optimised() {
    let slow = Options { optimised: false, ..Options::default() };
    for (name, component) in super::fixtures::components() {
        let optimised = pgraft_engine::precompile(&component).unwrap();
        assert!(optimised != Compiled::new(name, component, slow).compiled, "{name}");
    }
}

#[test]
fn a_foreign_import_is_refused() {
    let component = wat::parse_str(
        r#"(component
          (import "wasi:clocks/wall-clock@0.2.0" (instance
            (export "now" (func (result u64))))))"#,
    )
    .unwrap();
    let module = Compiled::new("clock", component, Options::default());
    let why = load(module.code()).unwrap_err();
    assert!(why.contains("imports wasi:clocks/wall-clock@0.2.0"), "{why}");
}

#[test]
fn a_component_that_is_no_machine_is_refused() {
    let component = wat::parse_str("(component)").unwrap();
    let module = Compiled::new("empty", component, Options::default());
    let why = load(module.code()).unwrap_err();
    assert!(why.contains("does not export"), "{why}");
}

#[test]
fn a_machine_of_another_module_does_not_open() {
    let all = modules();
    let node = Node::new(&all);
    let state = node.applier.into_state();
    let few = std::sync::Arc::new(LoadedModules::new(Place::Simulation, &[]).unwrap());
    let fault = crate::Applier::open(few, state).err().expect("its modules are missing");
    assert!(matches!(fault, Fault::MissingModule { .. }), "{fault}");
}

#[test]
fn a_state_is_bootstrapped_only_once() {
    let all = modules();
    let mut node = Node::empty(&all);
    assert!(!node.applier.is_bootstrapped());
    let mut refused = bootstrap();
    refused.machines[0].2 = b"no genesis".to_vec();
    assert!(matches!(node.applier.bootstrap(&refused), Err(Fault::Refused { .. })));
    assert_eq!(node.digests(), Node::empty(&all).digests(), "a failed bootstrap is undone");
    node.applier.bootstrap(&bootstrap()).unwrap();
    assert!(node.applier.is_bootstrapped());
    assert!(matches!(node.applier.bootstrap(&bootstrap()), Err(Fault::Bootstrap(_))));
    assert_eq!(node.applier.meta().conf, bootstrap().conf);
}

/// This is how a new cluster begins with the snapshot of another one.
#[test]
fn a_state_of_another_cluster_keeps_everything_but_its_members() {
    let mut node = Node::new(&modules());
    node.command(to("counter", "a")).unwrap();
    let (id, name, address) = (0, "n2".to_owned(), "h2:5001".to_owned());
    let add = pgraft_membership::Command::Add { id, name, address };
    node.command(to("membership", add.encode())).unwrap();
    assert_eq!(node.applier.outbox().len(), 1, "a change of members is in progress");
    let before = node.applier.meta().clone();
    let store = node.applier.store();
    store.begin().unwrap();
    store.set_meta(Meta { conf: ConfState::default(), ..before.clone() });
    store.commit().unwrap();
    assert!(!node.applier.is_bootstrapped());

    let voters = [node_id(1), node_id(2)].into();
    let conf = ConfState { voters, ..ConfState::default() };
    node.applier.bootstrap(&crate::Bootstrap { conf: conf.clone(), ..bootstrap() }).unwrap();
    assert_eq!(*node.applier.meta(), Meta { conf, ..before });
    let mut node = node.restarted();
    assert_eq!(node.applier.outbox(), []);
    let query = pgraft_membership::Query::Members.encode();
    let members = node.querier().query("membership", "test", &query).unwrap().outcome.unwrap();
    let pgraft_membership::Reply::Members(members) =
        pgraft_membership::Reply::decode(&members).unwrap()
    else {
        panic!("{members:?}")
    };
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1]);
    assert_eq!(count(&node.command(to("counter", "a"))), 2);
    node.applier.store().verify_digests().unwrap();
}

#[test]
fn the_cache_returns_only_the_stored_code() {
    let folder = TempDir::new().unwrap();
    let cache = CodeCache::new(&folder.path().join("code"));
    let module = probe_module();
    assert_eq!(cache.find(&module.sha256()).unwrap(), None);
    cache.keep(&module.sha256(), &module.compiled).unwrap();
    let found = cache.find(&module.sha256()).unwrap().expect("it was kept");
    load(found.code("probe", &module.component)).unwrap();
    assert_eq!(cache.find(&[0; 32]).unwrap(), None);
    cache.keep(&module.sha256(), &module.compiled).unwrap();
    let files: Vec<_> = std::fs::read_dir(folder.path().join("code")).unwrap().collect();
    assert_eq!(files.len(), 1, "nothing unfinished is left behind");
}

#[test]
fn a_file_with_the_long_name_of_an_earlier_version_is_renamed() {
    let folder = TempDir::new().unwrap();
    let cache = CodeCache::new(folder.path());
    let module = probe_module();
    cache.keep(&module.sha256(), &module.compiled).unwrap();
    let short = std::fs::read_dir(folder.path()).unwrap().next().unwrap().unwrap();
    let name = short.file_name().into_string().unwrap();
    let hash = module.sha256().map(|byte| format!("{byte:02x}")).concat();
    let long = folder.path().join(format!("{hash}-{}", name.split_once('-').unwrap().1));
    std::fs::rename(short.path(), &long).unwrap();
    assert!(cache.find(&module.sha256()).unwrap().is_some());
    assert!(short.path().exists() && !long.exists());
}

#[test]
fn a_damaged_file_in_the_cache_counts_as_absent() {
    let folder = TempDir::new().unwrap();
    let cache = CodeCache::new(folder.path());
    let module = probe_module();
    cache.keep(&module.sha256(), &module.compiled).unwrap();
    let path = std::fs::read_dir(folder.path()).unwrap().next().unwrap().unwrap().path();
    let whole = std::fs::read(&path).unwrap();
    let step = whole.len() / 40;
    for at in (0..104).chain((104..whole.len()).step_by(step)) {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        std::fs::write(&path, &damaged).unwrap();
        assert_eq!(cache.find(&module.sha256()).unwrap(), None, "byte {at}");
    }
    for length in [0, 7, 103, whole.len() - 1] {
        std::fs::write(&path, &whole[..length]).unwrap();
        assert_eq!(cache.find(&module.sha256()).unwrap(), None, "{length} bytes");
    }
}
