//! Builds, compiles and loads an example, with its rows in memory.

use std::path::{Path, PathBuf};
use std::time::Instant;

use pgraft_build::{Language, Rust, build};
use pgraft_host::{Code, LoadedModules, Place, Specification};
use sha2::{Digest, Sha256};

/// Builds the example in this folder. The folder's name becomes the name of the state machine.
pub(crate) fn module(folder: &str, machine: &str) -> Specification {
    // `join` keeps an absolute path unchanged.
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(folder);
    let begun = Instant::now();
    let component = component(&project);
    println!("{folder}: {} bytes in {:.1} s", component.len(), begun.elapsed().as_secs_f64());
    load(&component, machine)
}

pub(crate) fn load(component: &[u8], machine: &str) -> Specification {
    let begun = Instant::now();
    let compiled = pgraft_engine::precompile(component).expect("it is a component");
    println!("{} bytes of code in {:.1} s", compiled.len(), begun.elapsed().as_secs_f64());
    let code = Code::of(machine, component, &compiled);
    let machines = LoadedModules::new(Place::Simulation, &[code]).expect("it is a machine");
    let sha256 = Sha256::digest(component).into();
    Specification::new(&machines, machine, &sha256).expect("it was just loaded")
}

fn component(project: &Path) -> Vec<u8> {
    let project = project.canonicalize().expect("the example is there");
    let tmp = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    if Language::of(&project).expect("it is an example") == Language::Rust {
        // The tests of pgraft-test-modules build in this folder too, because their modules have the
        // same dependencies and flags.
        let guests = tmp.parent().expect("it lies in the target folder").join("guests");
        let built = Rust::new(&project).locked().build(&guests);
        return built.unwrap_or_else(|why| panic!("{project:?}: {why}")).1;
    }
    let name = project.file_name().expect("the example has a folder");
    let built = build(&project, &tmp.join("examples").join(name));
    built.unwrap_or_else(|why| panic!("{project:?}: {why}")).component
}
