//! Tests of the repository's style, and of the list "Absent on purpose" in docs/INTERNALS.md.
//!
//! Each rule is a function that takes the files and returns a list of violations. Each rule has a
//! canary, a test that calls the same function with a planted violation. rustfmt and clippy check
//! the rest.

mod circles;
mod code;
mod dependencies;
mod documents;
mod driver;
mod majors;
mod names;
mod release;
mod source;
mod tree;

pub use circles::import_circles;
pub use dependencies::{all_dependencies, forbidden_dependencies};
pub use documents::{
    bad_titles, broken_links, missing_files, missing_messages, missing_paths,
    undocumented_absences, with_placeholders,
};
pub use driver::driver_violations;
pub use majors::{conditions_on_new_majors, outdated_major_ranges};
pub use names::{absent_names, bad_file_names};
pub use release::{wrong_metadata, wrong_versions};
pub use source::{
    archive_addresses, bad_scripts, long_files, long_lines, undocumented_files, unfinished,
};
pub use tree::{Source, Tree};
