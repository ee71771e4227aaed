//! Small file systems that can be filled or blocked, or lose power. They are mounted only in the
//! namespace of this program.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;

use crate::stalls::BLOCKED_DISKS;
use crate::{PATIENCE, at, poll, run};

/// `EXT4_IOC_SHUTDOWN`, and its flag that flushes neither the data nor the journal.
const SHUTDOWN: libc::Ioctl = 0x8004_587d;
const WITHOUT_FLUSH: u32 = 2;
/// Only `fsync` brings data to the disk: neither a rename nor the time does. The image itself never
/// loses power, so it needs no barriers.
const OPTIONS: &str = "loop,noauto_da_alloc,commit=300,barrier=0,noinit_itable";

/// A mounted file system. It is removed when the value is dropped and nothing uses it any more.
pub struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs on a folder.
    pub fn in_memory(folder: &Path, megabytes: u64) -> Result<Disk, String> {
        let options = format!("size={megabytes}m,mode=700");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "pgraft"]).arg(folder))?;
        Ok(Disk(folder.to_owned()))
    }

    /// Mounts a loop device on a folder. Only such a disk can be blocked, or lose power.
    pub fn in_file(folder: &Path, megabytes: u64) -> Result<Disk, String> {
        let image = folder.with_extension("img");
        File::create(&image).and_then(|it| it.set_len(megabytes << 20)).map_err(at(&image))?;
        run(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_journal_init=1"]).arg(&image))?;
        let disk = Disk(folder.to_owned());
        disk.mount().map(|()| disk)
    }

    fn mount(&self) -> Result<(), String> {
        let image = self.0.with_extension("img");
        run(Command::new("mount").args(["-o", OPTIONS]).arg(image).arg(&self.0)).map(drop)
    }

    /// Makes all writes so far durable.
    pub fn sync(&self) -> Result<(), String> {
        run(Command::new("sync").arg("--file-system").arg(&self.0)).map(drop)
    }

    /// From now on, nothing more reaches the disk, and each access fails.
    #[expect(unsafe_code, reason = "no wrapper in std")]
    pub fn cut_power(&self) -> Result<(), String> {
        // Otherwise this would end the file system of the computer.
        run(Command::new("mountpoint").arg(&self.0))?;
        let folder = File::open(&self.0).map_err(at(&self.0))?;
        // SAFETY: the call reads one number through the pointer.
        match unsafe { libc::ioctl(folder.as_raw_fd(), SHUTDOWN, &WITHOUT_FLUSH) } {
            0 => Ok(()),
            _ => Err(at(&self.0)(io::Error::last_os_error())),
        }
    }

    /// Drops the kernel's cache, and recovers the file system. Its processes must have ended.
    pub fn restore_power(&self) -> Result<(), String> {
        let unmount = || run(Command::new("umount").arg(&self.0));
        poll(PATIENCE, || unmount().ok()).map_or_else(unmount, Ok)?;
        self.mount()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _removed_with_the_namespace = run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

/// Writes a file until its disk is full. Use it only on a [`Disk`].
pub fn fill(file: &Path) -> Result<(), String> {
    let mut filler = File::options().create(true).append(true).open(file).map_err(at(file))?;
    match io::copy(&mut io::repeat(0).take(1 << 30), &mut filler) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
        other => fs::remove_file(file)
            .map_err(at(file))
            .and(Err(format!("the disk of {} is not full: {other:?}", file.display()))),
    }
}

/// While this value exists, each write to a disk waits.
pub struct Blockage(Child);

impl Blockage {
    /// Blocks a disk from [`Disk::in_file`].
    pub fn begin(disk: &Disk) -> Result<Blockage, String> {
        // Waiting processes cannot be killed. So a separate process ends the blockage when its
        // input ends, even if this program is killed.
        let script = r#"fsfreeze --freeze "$0" && { echo; read -r _; fsfreeze --unfreeze "$0"; }"#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(&disk.0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut blockage = Blockage(shell.process_group(0).spawn().map_err(at(&disk.0))?);
        BLOCKED_DISKS.fetch_add(1, Ordering::Relaxed);
        match blockage.0.stdout.take().expect("it is piped").read_exact(&mut [0]) {
            Ok(()) => Ok(blockage),
            Err(_) => Err(format!("fsfreeze cannot block {}", disk.0.display())),
        }
    }
}

impl Drop for Blockage {
    fn drop(&mut self) {
        let _input_is_closed_first = self.0.wait();
        BLOCKED_DISKS.fetch_sub(1, Ordering::Relaxed);
    }
}
