//! Runs this program again with a network, mounts, process ids and a host name of its own.
//!
//! The program is process 1 there. When it ends, the kernel kills all members and tracers, also stopped ones, and
//! frees their disks. So nothing is left after a failure or Ctrl-C. The data is in memory, so the real disk adds no
//! noise.

use std::{
    env, fs, io,
    os::unix::fs::{chroot, symlink},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
    thread,
};

use anyhow::{Context, Result, bail};

use crate::{process::Process, workspace};

const UNSHARE: &str = "unshare --net --uts --pid --mount-proc --fork --kill-child --map-root-user";
/// Set for the program inside.
const INSIDE: &str = "COMPARE_FAULTS_INSIDE";

/// Says what is missing, if this system cannot make a sandbox.
pub fn check() -> Result<()> {
    let tried = workspace::output_of(&mut workspace::command(&format!(
        "{UNSHARE} ip link set lo up"
    )));
    tried
        .map(drop)
        .context("the sandbox needs Linux, `unshare`, `ip`, and root or user namespaces")
}

/// This program in a new sandbox, without arguments.
pub fn command() -> Result<Command> {
    let this = env::current_exe().context("cannot find this program")?;
    let mut command = workspace::command(UNSHARE);
    command.arg(this).env(INSIDE, "1");
    Ok(command)
}

/// Runs a [`command`]. If it fails, it has printed why, and this process exits with its code.
pub fn run(command: &mut Command) -> Result<()> {
    let mut inside = Process::start(command.stdin(Stdio::piped()))?;
    // Process 1 ignores Ctrl-C. It ends when this pipe closes, which `wait` would do.
    let _pipe = inside.child.stdin.take();
    let status = inside.child.wait();
    let status = status.context("cannot wait for the sandbox")?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => process::exit(code),
        None => bail!("the sandbox ended with {status}"),
    }
}

/// Whether this process is the program in a sandbox.
pub fn is_inside() -> bool {
    env::var_os(INSIDE).is_some() && process::id() == 1
}

/// Makes the sandbox ready for clusters. Call it first inside.
pub fn set_up() -> Result<()> {
    thread::spawn(|| {
        // An error also means that the process outside is gone.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
    workspace::run(&mut workspace::command("ip link set lo up"))?;
    mount(&workspace::folder("clusters")?, "50%")
}

/// Makes an empty file system in memory the root directory, so that programs can use paths such as `/var/lib/etcd`
/// without touching the machine's. Call it after [`set_up`].
///
/// The machine's programs and libraries stay visible read-only, except `/usr/local`. Each of `programs` is a file and the
/// path at which it appears.
pub fn enter_empty_root(programs: &[(&Path, &str)]) -> Result<()> {
    let root = workspace::folder("clusters/root")?;
    mount(&root, "50%")?;
    let inside = |path: &str| root.join(path.trim_start_matches('/'));
    let bind = |options: &str, source: &Path, path: &str| {
        let mut mount = workspace::command(&format!("mount {options}"));
        workspace::run(mount.arg(source).arg(inside(path)))
    };
    for path in [
        "/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys", "/dev", "/proc",
    ] {
        if let Ok(target) = fs::read_link(path) {
            symlink(target, inside(path))?;
        } else if Path::new(path).is_dir() {
            workspace::create_dir(&inside(path))?;
            let is_writable = ["/dev", "/proc"].contains(&path);
            let options = if is_writable {
                "--rbind"
            } else {
                "--rbind -o ro"
            };
            bind(options, Path::new(path), path)?;
        }
    }
    mount(&inside("/usr/local"), "1m")?;
    for (source, path) in programs {
        workspace::create_dir(inside(path).parent().unwrap_or(&root))?;
        workspace::create(&inside(path))?;
        bind("--bind -o ro", source, path)?;
    }
    chroot(&root).context("cannot change the root directory")?;
    Ok(env::set_current_dir("/")?)
}

/// A file system of a fixed size. Dropping it frees its memory.
pub struct Volume {
    pub path: PathBuf,
}

impl Volume {
    /// Mounts one. The size is written as for tmpfs.
    pub fn mount(name: &str, size: &str) -> Result<Volume> {
        let path = workspace::folder(&format!("clusters/{name}"))?;
        mount(&path, size)?;
        Ok(Volume { path })
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Otherwise it ends with the sandbox.
        let _ = workspace::run(workspace::command("umount --lazy").arg(&self.path));
    }
}

fn mount(path: &Path, size: &str) -> Result<()> {
    let mut mount = workspace::command(&format!("mount -t tmpfs -o size={size} none"));
    workspace::run(mount.arg(path))
}
