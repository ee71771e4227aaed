//! Finds the JavaScript modules that the engine asks for. Each file has exactly one name, so that
//! it runs once, however it is imported.

use std::path::PathBuf;

use serde_json::json;

use super::bundle::{Bundle, name_of};

/// The beginning of the names of modules that are not files of the project.
const OWN: &str = "pgraft:";

const LIBRARY: [(&str, &str); 10] = [
    ("bootstrap.js", include_str!("../../js/bootstrap.js")),
    ("bytes.js", include_str!("../../js/bytes.js")),
    ("dates.js", include_str!("../../js/dates.js")),
    ("errors.js", include_str!("../../js/errors.js")),
    ("globals.js", include_str!("../../js/globals.js")),
    ("json.js", include_str!("../../js/json.js")),
    ("pgraft.js", include_str!("../../js/pgraft.js")),
    ("storage.js", include_str!("../../js/storage.js")),
    ("table.js", include_str!("../../js/table.js")),
    ("types.js", include_str!("../../js/types.js")),
];

pub(super) struct Sources {
    pub(super) project: PathBuf,
    pub(super) bundle: Option<Bundle>,
    pub(super) is_typescript: bool,
}

impl Sources {
    /// The name of the module that `importer` imports as `path`.
    pub(super) fn resolve(&self, importer: &str, path: &str) -> Result<String, String> {
        let file = match path {
            "pgraft" => return Ok(format!("{OWN}pgraft.js")),
            "pgraft:machine" if self.bundle.is_none() => self.project.join("machine.js"),
            _ if importer.starts_with(OWN) => return Ok(path.replace("./", OWN)),
            _ => self.project.join(importer).with_file_name(path),
        };
        name_of(&self.project, &file).filter(|_| file.is_file()).ok_or_else(|| {
            format!(
                "{importer} imports {path:?}, which is not a file; to use packages, run npm \
                 install --save-dev esbuild"
            )
        })
    }

    /// The code of a module.
    pub(super) fn read(&self, name: &str) -> Result<Vec<u8>, String> {
        let none = Bundle::default();
        let Bundle { code, files, places } = self.bundle.as_ref().unwrap_or(&none);
        match name.strip_prefix(OWN) {
            None => crate::read(&self.project.join(name)).map_err(|why| why.to_string()),
            Some("machine") => Ok(code.clone()),
            Some("project") => {
                let values = json!([self.is_typescript, files, places]);
                Ok(format!("export const [isTypeScript, files, places] = {values};").into())
            }
            Some(file) => match LIBRARY.iter().find(|(known, _)| *known == file) {
                Some((_, code)) => Ok((*code).into()),
                None => Err(format!("{file} is not in the bundle; import it by a constant name")),
            },
        }
    }
}
