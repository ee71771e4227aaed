//! Builds state machines in C and Zig, and the engine for JavaScript. zig compiles all of them: it
//! includes clang, a linker and a C library.
//!
//! Each build consists of three steps: write the files that connect the state machine with the
//! component model, run zig, and convert the result to a component.

use std::fs;
use std::path::{Path, PathBuf};

use wit_bindgen_core::Files;
use wit_bindgen_core::wit_parser::Resolve;

use crate::component::component_of_world;
use crate::{Error, INTERFACE, STACK_BYTES, make_folder, read, tools, write};

/// The WIT world that these state machines implement. Functions that they do not define have
/// default implementations.
pub(crate) const WORLD: &str = "described-machine";

/// Interfaces whose functions get short names, such as `storage_get`, without the name of the
/// package.
const INTERFACES: [&str; 8] =
    ["types", "storage", "events", "effects", "log", "guest", "verification", "layout"];

/// The generated code refers to this symbol, which normally comes from an object file with the
/// description of the interface. We add the description later, so an empty function is enough.
const LINKED: &str = "\nvoid __component_type_object_force_link_machine(void) {}\n";

/// Files that are added to state machines in C.
const C_FILES: [(&str, &str); 3] = [
    ("pgraft.h", include_str!("../c/pgraft.h")),
    ("defaults.c", include_str!("../c/defaults.c")),
    ("tables.c", include_str!("../c/tables.c")),
];

/// Files that are added to state machines in Zig.
const ZIG_FILES: [(&str, &str); 5] = [
    ("tables.zig", include_str!("../zig/tables.zig")),
    ("pgraft.zig", include_str!("../zig/pgraft.zig")),
    ("root.zig", include_str!("../zig/root.zig")),
    ("libc/stdlib.h", include_str!("../zig/libc/stdlib.h")),
    ("libc/string.h", include_str!("../zig/libc/string.h")),
];

/// Our files of the engine for JavaScript.
const ENGINE_FILES: [(&str, &str); 3] = [
    ("glue.c", include_str!("../js/engine/glue.c")),
    ("internals.c", include_str!("../js/engine/internals.c")),
    ("internals.h", include_str!("../js/engine/internals.h")),
];

/// Source files of QuickJS, besides the one that internals.c includes.
const QUICKJS_FILES: [&str; 3] = ["libregexp.c", "libunicode.c", "dtoa.c"];
/// Texts in quickjs.c, each with its replacement. `chaos/check/tests/behaviour/engine` shows the
/// errors.
const CORRECTIONS: [(&str, &str); 5] = [
    // A long concatenation has another tag than an equal plain string.
    (
        "} else if (tag1 == tag2) {\n        res = js_strict_eq2",
        "} else if (tag1 == tag2 || (tag_is_string(tag1) && tag_is_string(tag2))) {\n \
         res = js_strict_eq2",
    ),
    (
        "if ((((tag1 == JS_TAG_BIG_INT",
        "if (tag_is_string(tag1)) tag1 = JS_TAG_STRING;\n \
         if (tag_is_string(tag2)) tag2 = JS_TAG_STRING;\n if ((((tag1 == JS_TAG_BIG_INT",
    ),
    // Of two negative numbers, the one with the higher exponent is smaller.
    ("if (f < e)\n", "if ((f < e) != a_sign)\n"),
    // `Date.UTC` converts all its arguments. This year makes the result NaN.
    (
        "return JS_NAN;\n        fields[i] = trunc(a);",
        "fields[0] = 1e9, a = 1e9;\n        fields[i] = trunc(a);",
    ),
    // js/dates.js reads the texts of dates.
    (
        "bool is_local;\n\n    rv = JS_NAN;",
        "bool is_local;\n JSValue pgraft_parse_date(JSValue);\n \
         return pgraft_parse_date(JS_ToString(ctx, argv[0]));",
    ),
];
/// Stack size of a state machine in JavaScript. QuickJS needs more than other state machines.
const QUICKJS_STACK_BYTES: usize = 512 << 10;

/// Builds a state machine from all `.c` files in the folder. Code that uses files or random numbers
/// of the C library does not link.
pub(crate) fn build_c(project: &Path, out: &Path) -> Result<Vec<u8>, Error> {
    let glue = out.join("c");
    generate_glue(&glue)?;
    write_files(&glue, &C_FILES)?;
    let mut zig = tools::zig()?;
    let core = out.join("core.wasm");
    zig.args(["cc", "-target", "wasm32-wasi", "-mexec-model=reactor", "-Os", "-s", "-UNDEBUG"])
        // Undefined behaviour traps, as in the other languages.
        .args(["-fsanitize=undefined", "-fsanitize-trap=undefined", "-Wall"])
        .arg(format!("-Wl,-z,stack-size={STACK_BYTES}"))
        .arg(format!("-ffile-prefix-map={}=/machine", project.display()))
        .arg(format!("-ffile-prefix-map={}=/glue", glue.display()))
        .arg("-I")
        .arg(&glue)
        .args(["machine.c", "defaults.c", "tables.c"].map(|file| glue.join(file)))
        .args(files_with_extension(project, "c")?)
        .arg("-o")
        .arg(&core);
    tools::run("zig cc", zig)?;
    component_of_world(read(&core)?, WORLD)
}

/// Builds a state machine from machine.zig and its imports. Overflows and other errors trap.
pub(crate) fn build_zig(project: &Path, out: &Path) -> Result<Vec<u8>, Error> {
    let glue = out.join("zig");
    generate_glue(&glue)?;
    make_folder(&glue.join("libc"))?;
    write_files(&glue, &ZIG_FILES)?;
    let mut zig = tools::zig()?;
    let core = out.join("core.wasm");
    let module = |name: &str, path: PathBuf| format!("-M{name}={}", path.display());
    zig.current_dir(&glue)
        .args(["build-exe", "-target", "wasm32-freestanding", "-fno-entry", "-rdynamic"])
        .args(["-O", "ReleaseSafe", "-fstrip", "--stack", &STACK_BYTES.to_string()])
        .args(["-I.", "-Ilibc", "--dep", "pgraft", "--dep", "machine", "machine.c"])
        .arg(module("root", "root.zig".into()))
        .args(["--dep", "pgraft"])
        .arg(module("machine", project.join("machine.zig")))
        .arg(module("pgraft", "pgraft.zig".into()))
        .arg(format!("-femit-bin={}", core.display()));
    tools::run("zig", zig)?;
    component_of_world(read(&core)?, WORLD)
}

/// Compiles [`crate::JAVASCRIPT_ENGINE`] from its sources, in the folder `out`.
///
/// # Errors
/// If zig or the source of QuickJS is missing, or zig fails.
pub fn build_javascript_engine(out: &Path) -> Result<Vec<u8>, Error> {
    generate_glue(out)?;
    write_files(out, &ENGINE_FILES)?;
    let (quickjs, mut zig) = (tools::quickjs()?, tools::zig()?);
    let mut source = String::from_utf8_lossy(&read(&quickjs.join("quickjs.c"))?).into_owned();
    for (wrong, right) in CORRECTIONS {
        if source.matches(wrong).count() != 1 {
            return Err(Error::NoMachine {
                why: format!("quickjs.c does not have {wrong:?} once"),
            });
        }
        source = source.replace(wrong, right);
    }
    write_files(out, &[("quickjs.c", &source)])?;
    zig.current_dir(out)
        .args(["cc", "-target", "wasm32-wasi", "-mexec-model=reactor", "-O2", "-s", "-w"])
        .args(["-DNDEBUG", "-D_GNU_SOURCE", "-DQUICKJS_NG_BUILD", "-fno-sanitize=undefined"])
        .arg(format!("-Wl,-z,stack-size={QUICKJS_STACK_BYTES}"))
        .arg(format!("-DSTACK_BYTES={QUICKJS_STACK_BYTES}"))
        .arg(format!("-ffile-prefix-map={}=/quickjs", quickjs.display()))
        .args(["-I.", "-I"])
        .arg(&quickjs)
        .args(["machine.c", "glue.c", "internals.c"])
        .args(QUICKJS_FILES.map(|file| quickjs.join(file)))
        .args(["-o", "engine.wasm"]);
    tools::run("zig cc", zig)?;
    read(&out.join("engine.wasm"))
}

/// Generates `machine.h` and `machine.c`, which connect the state machine with the component model.
fn generate_glue(folder: &Path) -> Result<(), Error> {
    make_folder(folder)?;
    let mut resolve = Resolve::default();
    let generated = resolve.push_str("machine.wit", INTERFACE).and_then(|package| {
        let world = resolve.select_world(&[package], Some(WORLD))?;
        let mut files = Files::default();
        glue_options().build().generate(&mut resolve, world, &mut files)?;
        Ok(files)
    });
    let files = generated.map_err(|why| Error::NoMachine { why: format!("{why:#}") })?;
    for (name, bytes) in files.iter() {
        let mut text = bytes.to_vec();
        if name.ends_with(".c") {
            text.extend_from_slice(LINKED.as_bytes());
        }
        write_if_changed(&folder.join(name), &text)?;
    }
    Ok(())
}

fn glue_options() -> wit_bindgen_c::Opts {
    let version = "0.1.0";
    let rename = |part: &str| (format!("pgraft:machine/{part}@{version}"), part.to_owned());
    wit_bindgen_c::Opts {
        rename: INTERFACES.iter().map(|part| rename(part)).collect(),
        rename_world: Some("machine".to_owned()),
        no_object_file: true,
        ..wit_bindgen_c::Opts::default()
    }
}

fn write_files(folder: &Path, files: &[(&str, &str)]) -> Result<(), Error> {
    files.iter().try_for_each(|(name, text)| write_if_changed(&folder.join(name), text.as_bytes()))
}

/// Writes a file only if its contents change. Otherwise compilers would build it again because of
/// its new modification time.
fn write_if_changed(path: &Path, text: &[u8]) -> Result<(), Error> {
    if fs::read(path).is_ok_and(|old| old == text) { Ok(()) } else { write(path, text) }
}

/// Returns the files of the project with this extension, in alphabetical order.
fn files_with_extension(project: &Path, wanted: &str) -> Result<Vec<PathBuf>, Error> {
    let failed = |source| Error::File { path: project.to_owned(), source };
    let mut files = Vec::new();
    for entry in project.read_dir().map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|extension| extension == wanted) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
