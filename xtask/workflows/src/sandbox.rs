//! Reruns this binary in its own network, mount, PID and UTS namespaces.
//!
//! The binary is PID 1 there. When it exits, the kernel kills all members and tracers, including stopped ones, and
//! frees their disks, so nothing is left behind after a failure or Ctrl-C. The data is in memory, so the real disk adds
//! no noise.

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
/// Environment variable that is set inside the sandbox.
const INSIDE_ENV_VAR: &str = "COMPARE_FAULTS_INSIDE";

/// Checks that this system can create a sandbox. The error says what is missing.
pub fn check() -> Result<()> {
    let result = workspace::output_of(&mut workspace::command(&format!(
        "{UNSHARE} ip link set lo up"
    )));
    result
        .map(drop)
        .context("the sandbox needs Linux, `unshare`, `ip`, and root or user namespaces")
}

/// A command that runs this binary in a new sandbox, without arguments.
pub fn command() -> Result<Command> {
    let current_exe = env::current_exe().context("cannot find this program")?;
    let mut command = workspace::command(UNSHARE);
    command.arg(current_exe).env(INSIDE_ENV_VAR, "1");
    Ok(command)
}

/// Runs a [`command`]. If it fails, it has already printed the reason, and this process exits with the same code.
pub fn run(command: &mut Command) -> Result<()> {
    let mut sandbox_process = Process::start(command.stdin(Stdio::piped()))?;
    // PID 1 ignores Ctrl-C, and exits when this pipe closes instead. Take the pipe, because `wait` would close it.
    let _pipe = sandbox_process.child.stdin.take();
    let status = sandbox_process.child.wait();
    let status = status.context("cannot wait for the sandbox")?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => process::exit(code),
        None => bail!("the sandbox ended with {status}"),
    }
}

/// Whether this process is running inside a sandbox.
pub fn is_inside() -> bool {
    env::var_os(INSIDE_ENV_VAR).is_some() && process::id() == 1
}

/// Prepares the sandbox for clusters. Call this first inside the sandbox.
pub fn set_up() -> Result<()> {
    thread::spawn(|| {
        // A read error, like EOF, means that the parent process outside the sandbox has exited.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
    workspace::run(&mut workspace::command("ip link set lo up"))?;
    mount(&workspace::target_subdir("clusters")?, "50%")
}

/// Changes the root directory to an empty in-memory file system, so that binaries can use paths such as `/var/lib/etcd`
/// without touching the host's. Call it after [`set_up`].
///
/// The host's binaries and libraries stay visible read-only, except `/usr/local`. Each entry of `binaries` is a file
/// and the path at which it appears.
pub fn enter_empty_root(binaries: &[(&Path, &str)]) -> Result<()> {
    let root = workspace::target_subdir("clusters/root")?;
    mount(&root, "50%")?;
    let path_in_root = |path: &str| root.join(path.trim_start_matches('/'));
    let bind = |options: &str, source: &Path, path: &str| {
        let mut mount = workspace::command(&format!("mount {options}"));
        workspace::run(mount.arg(source).arg(path_in_root(path)))
    };
    for path in [
        "/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys", "/dev", "/proc",
    ] {
        if let Ok(target) = fs::read_link(path) {
            symlink(target, path_in_root(path))?;
        } else if Path::new(path).is_dir() {
            workspace::create_dir(&path_in_root(path))?;
            let is_writable = ["/dev", "/proc"].contains(&path);
            let options = if is_writable {
                "--rbind"
            } else {
                "--rbind -o ro"
            };
            bind(options, Path::new(path), path)?;
        }
    }
    mount(&path_in_root("/usr/local"), "1m")?;
    for (source, path) in binaries {
        workspace::create_dir(path_in_root(path).parent().unwrap_or(&root))?;
        workspace::create(&path_in_root(path))?;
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
    /// Mounts a volume. `size` uses the syntax of tmpfs.
    pub fn mount(name: &str, size: &str) -> Result<Volume> {
        let path = workspace::target_subdir(&format!("clusters/{name}"))?;
        mount(&path, size)?;
        Ok(Volume { path })
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // If this fails, the volume is freed when the sandbox exits.
        let _ = workspace::run(workspace::command("umount --lazy").arg(&self.path));
    }
}

fn mount(path: &Path, size: &str) -> Result<()> {
    let mut mount = workspace::command(&format!("mount -t tmpfs -o size={size} none"));
    workspace::run(mount.arg(path))
}
