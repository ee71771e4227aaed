//! Small file systems that can be filled or blocked. They are mounted only in the namespace of this
//! program.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use pgraft_servers::run;

use crate::site::at;

/// A mounted file system. It is removed when the value is dropped and nothing uses it any more.
pub(crate) struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs on a folder.
    pub(crate) fn in_memory(folder: &Path, megabytes: u64) -> Result<Disk, String> {
        let options = format!("size={megabytes}m,mode=700");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "pgraft"]).arg(folder))?;
        Ok(Disk(folder.to_owned()))
    }

    /// Mounts a loop device on a folder. Only such a disk can be blocked.
    pub(crate) fn in_file(folder: &Path, megabytes: u64) -> Result<Disk, String> {
        let image = folder.with_extension("img");
        File::create(&image).and_then(|it| it.set_len(megabytes << 20)).map_err(at(&image))?;
        run(Command::new("mkfs.ext4").arg("-q").arg(&image))?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(folder))?;
        Ok(Disk(folder.to_owned()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _removed_with_the_namespace = run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

/// Writes a file until its disk is full. Use it only on a [`Disk`].
pub(crate) fn fill(file: &Path) -> Result<(), String> {
    let mut filler = File::options().create(true).append(true).open(file).map_err(at(file))?;
    match io::copy(&mut io::repeat(0).take(1 << 30), &mut filler) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
        other => fs::remove_file(file)
            .map_err(at(file))
            .and(Err(format!("the disk of {} is not full: {other:?}", file.display()))),
    }
}

/// While this value exists, each write to a disk waits.
pub(crate) struct Blockage(Child);

impl Blockage {
    pub(crate) fn begin(disk: &Disk) -> Result<Blockage, String> {
        // Waiting processes cannot be killed. So a separate process ends the blockage when its
        // input ends, even if this program is killed.
        let script = r#"fsfreeze --freeze "$0" && { echo; read -r _; fsfreeze --unfreeze "$0"; }"#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(&disk.0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut blockage = Blockage(shell.process_group(0).spawn().map_err(at(&disk.0))?);
        match blockage.0.stdout.take().expect("it is piped").read_exact(&mut [0]) {
            Ok(()) => Ok(blockage),
            Err(_) => Err(format!("fsfreeze cannot block {}", disk.0.display())),
        }
    }
}

impl Drop for Blockage {
    fn drop(&mut self) {
        let _input_is_closed_first = self.0.wait();
    }
}
