//! Overrides of libc's file functions. All files of a simulated process are on its [`Drive`].
//!
//! The server's own file I/O code therefore runs in the simulation, including every sync and rename. A drive's
//! descriptors mean nothing to the kernel, so a function that is not overridden here fails with `EBADF`.

use std::{
    cell::UnsafeCell,
    ffi::{CStr, OsStr, c_char, c_int, c_uint, c_void},
    io, mem,
    os::unix::ffi::OsStrExt,
    path::Path,
    ptr, slice,
    sync::Arc,
};

use libc::{DIR, dirent64, mode_t, off64_t, size_t, ssize_t};

use super::{
    PROCESS, fail_with_errno, libc_function, outside_simulation, record_output, with_simulation,
};
use crate::disk::{DISK_BYTES, Drive, EntryKind};

/// Size of a block of the simulated file system.
const BLOCK_BYTES: u64 = 4096;

thread_local! {
    /// The entry that `readdir64` returned last.
    // SAFETY: an entry consists of integers.
    static ENTRY: UnsafeCell<dirent64> = const { UnsafeCell::new(unsafe { mem::zeroed() }) };
}

/// Defines overrides of libc functions. For a process with a drive, each one runs its `before` block, which may block,
/// and then its body, which returns an [`io::Result`]. Other calls are forwarded to libc.
///
/// Some libc functions are variadic; on Linux, their arguments are passed in the same registers.
macro_rules! replace {
    ($(fn $name:ident($drive:ident $(, $argument:ident: $type:ty)*) -> $result:ty
        $(where $condition:expr)? $(, before $before:block)? => $body:block)*) => {$(
        /// # Safety
        /// As for libc's function.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            let Some($drive) = drive()$(.filter(|_| $condition))? else {
                let name = concat!(stringify!($name), "\0").as_bytes();
                let name = CStr::from_bytes_with_nul(name).unwrap_or_default();
                // SAFETY: this is the type of that function, and the arguments are those of the caller.
                return unsafe { libc_function::<unsafe extern "C" fn($($type),*) -> $result>(name)($($argument),*) };
            };
            $($before)?
            outside_simulation(|| $body).unwrap_or_else(|error: io::Error| {
                fail_with_errno(errno(&error));
                LibcReturn::VALUE
            })
        }
    )*};
}

replace! {
    fn open64(drive, name: *const c_char, flags: c_int, mode: mode_t) -> c_int => {
        // SAFETY: the caller passes a name.
        drive.open(unsafe { path(name) }, flags)
    }
    fn openat64(drive, dir: c_int, name: *const c_char, flags: c_int, mode: mode_t) -> c_int => {
        // SAFETY: the caller passes a name.
        drive.open(&drive.resolve_path(dir, unsafe { path(name) })?, flags)
    }
    fn close(drive, file: c_int) -> c_int => {
        drive.close(file).map(|()| 0)
    }
    fn pread64(drive, file: c_int, buffer: *mut c_void, length: size_t, offset: off64_t) -> ssize_t => {
        // SAFETY: the caller passes a buffer of this length.
        drive.read(file, unsafe { zeroed_bytes(buffer, length) }, offset as u64).map(|count| count as ssize_t)
    }
    fn read(drive, file: c_int, buffer: *mut c_void, length: size_t) -> ssize_t => {
        // SAFETY: the caller passes a buffer of this length.
        drive.read_sequential(file, unsafe { zeroed_bytes(buffer, length) }).map(|count| count as ssize_t)
    }
    fn pwrite64(drive, file: c_int, data: *const c_void, length: size_t, offset: off64_t) -> ssize_t, before {
        // SAFETY: the caller passes data of this length.
        let data = unsafe { slice::from_raw_parts(data.cast(), length) };
        record_output(data);
        drive.wait_for_write(file);
        write_first_pages(&drive, file, data, offset as u64);
    } => {
        // SAFETY: as above.
        let data = unsafe { slice::from_raw_parts(data.cast(), length) };
        drive.modify_file(file, |file| file.write_at(data, offset as u64)).map(|()| length as ssize_t)
    }
    fn write(drive, file: c_int, data: *const c_void, length: size_t) -> ssize_t
        where file > libc::STDERR_FILENO, before { drive.wait_for_write(file); } => {
        // SAFETY: the caller passes data of this length.
        let data = unsafe { slice::from_raw_parts(data.cast(), length) };
        // Members write without an offset only to new files.
        drive.modify_file(file, |file| file.write_at(data, file.size()?)).map(|()| length as ssize_t)
    }
    fn ftruncate64(drive, file: c_int, length: off64_t) -> c_int, before { drive.wait("truncate", &drive.opened_path(file)); } => {
        drive.modify_file(file, |file| file.truncate(length as u64)).map(|()| 0)
    }
    fn fallocate64(drive, file: c_int, mode: c_int, offset: off64_t, length: off64_t) -> c_int => {
        drive.modify_file(file, |file| file.allocate((offset + length) as u64)).map(|()| 0)
    }
    fn fsync(drive, file: c_int) -> c_int, before { drive.wait("sync", &drive.opened_path(file)); } => {
        drive.sync(file).map(|()| 0)
    }
    fn fdatasync(drive, file: c_int) -> c_int, before { drive.wait("sync", &drive.opened_path(file)); } => {
        drive.sync(file).map(|()| 0)
    }
    fn flock(drive, file: c_int, operation: c_int) -> c_int => {
        drive.lock(file).map(|()| 0)
    }
    // Record locks only exclude other processes, and a drive belongs to a single process.
    fn fcntl(_drive, file: c_int, command: c_int, argument: usize) -> c_int => {
        Ok(0)
    }
    fn mkdir(drive, name: *const c_char, mode: mode_t) -> c_int => {
        // SAFETY: the caller passes a name.
        let path = unsafe { path(name) };
        // Unlike `Disk::create_dir`, the system call fails if the name exists.
        match drive.kind(libc::AT_FDCWD, path) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(_) => drive.modify_dir(path, |disk| disk.create_dir(path)).map(|()| 0),
        }
    }
    fn rename(drive, from: *const c_char, to: *const c_char) -> c_int, before {
        // SAFETY: the caller passes two names.
        drive.wait("rename", unsafe { path(from) });
    } => {
        // SAFETY: as above.
        unsafe { drive.rename(path(from), path(to)) }.map(|()| 0)
    }
    fn unlink(drive, name: *const c_char) -> c_int, before {
        // SAFETY: the caller passes a name.
        drive.wait("remove", unsafe { path(name) });
    } => {
        // SAFETY: as above.
        let path = unsafe { path(name) };
        drive.modify_dir(path, |disk| disk.remove(path)).map(|()| 0)
    }
    fn unlinkat(drive, dir: c_int, name: *const c_char, flags: c_int) -> c_int => {
        // SAFETY: the caller passes a name.
        let path = drive.resolve_path(dir, unsafe { path(name) })?;
        drive.modify_dir(&path, |disk| disk.remove_dir(&path)).map(|()| 0)
    }
    fn statx(drive, dir: c_int, name: *const c_char, flags: c_int, mask: c_uint, out: *mut libc::statx) -> c_int
        // std passes null pointers to probe whether the kernel supports this call.
        where !name.is_null() => {
        // SAFETY: the caller passes a name, and space for the result, which consists of integers.
        let (name, out) = unsafe { (path(name), zeroed(out)) };
        (out.stx_mode, out.stx_size, out.stx_ino) = match drive.kind(dir, name)? {
            EntryKind::Directory => (libc::S_IFDIR as u16 | 0o700, 0, 0),
            EntryKind::File(size, inode) => (libc::S_IFREG as u16 | 0o600, size, inode),
        };
        out.stx_dev_minor = drive.device();
        Ok(0)
    }
    fn statvfs64(drive, name: *const c_char, out: *mut libc::statvfs64) -> c_int => {
        // SAFETY: the caller passes a name, and space for the result, which consists of integers.
        let (name, out) = unsafe { (path(name), zeroed(out)) };
        let free = drive.free_bytes(name) / BLOCK_BYTES;
        out.f_frsize = BLOCK_BYTES;
out.f_blocks = DISK_BYTES / BLOCK_BYTES;
out.f_bfree = free;
out.f_bavail = free;
        Ok(0)
    }
    // Callers never dereference a `DIR`, so its address can be the descriptor.
    fn opendir(drive, name: *const c_char) -> *mut DIR => {
        // SAFETY: the caller passes a name.
        drive.open(unsafe { path(name) }, libc::O_DIRECTORY).map(|dir| dir as *mut DIR)
    }
    fn fdopendir(_drive, dir: c_int) -> *mut DIR => {
        Ok(dir as *mut DIR)
    }
    fn dirfd(_drive, dir: *mut DIR) -> c_int => {
        Ok(dir as c_int)
    }
    fn closedir(drive, dir: *mut DIR) -> c_int => {
        drive.close(dir as c_int).map(|()| 0)
    }
    fn readdir64(drive, dir: *mut DIR) -> *mut dirent64 => {
        let Some(name) = drive.next_name(dir as c_int)? else {
            return Ok(ptr::null_mut());
        };
        // SAFETY: the entry belongs to this thread, and std copies it before its next call.
        let entry = unsafe { zeroed(ENTRY.with(UnsafeCell::get)) };
        // The last byte stays zero.
        let [name_bytes @ .., _] = &mut entry.d_name;
        name_bytes.iter_mut().zip(name.bytes()).for_each(|(slot, byte)| *slot = byte as c_char);
        Ok(ptr::from_mut(entry))
    }
}

/// Writes some of the pages of `data`, and gives a fault the chance to occur before the rest is written. Linux checks
/// for a fatal signal between the pages of a write, so a kill can interrupt it there.
fn write_first_pages(drive: &Drive, file: c_int, data: &[u8], offset: u64) {
    let first_boundary = offset / BLOCK_BYTES + 1;
    let end_page = (offset + data.len() as u64).div_ceil(BLOCK_BYTES);
    // Nothing depends on how far zero-filling has progressed.
    if first_boundary >= end_page
        || data
            .iter()
            .take(BLOCK_BYTES as usize)
            .all(|byte| *byte == 0)
    {
        return;
    }
    let length = rand::random_range(first_boundary..end_page) * BLOCK_BYTES - offset;
    outside_simulation(|| drive.write_part(file, &data[..length as usize], offset));
    let path = drive.opened_path(file);
    let dir = path.parent().and_then(Path::file_name).unwrap_or_default();
    tracing::trace!(target: "disk", "disk: partial write in {}", dir.display());
}

/// The drive of this thread's process.
pub fn drive() -> Option<Arc<Drive>> {
    with_simulation(|simulation| simulation.drives.get(&PROCESS.get()).cloned())?
}

/// # Safety
/// `name` must be NUL-terminated, and must outlive the result.
unsafe fn path<'a>(name: *const c_char) -> &'a Path {
    // SAFETY: guaranteed by the caller.
    OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()).as_ref()
}

/// # Safety
/// `target` must be valid for writes and not otherwise used, and zeros must be a valid `T`.
unsafe fn zeroed<'a, T>(target: *mut T) -> &'a mut T {
    // SAFETY: guaranteed by the caller.
    unsafe {
        target.write_bytes(0, 1);
        &mut *target
    }
}

/// Fills a buffer with zeros, because a slice must be initialised.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes, and not otherwise used.
unsafe fn zeroed_bytes<'a>(buffer: *mut c_void, length: size_t) -> &'a mut [u8] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        buffer.write_bytes(0, length);
        slice::from_raw_parts_mut(buffer.cast(), length)
    }
}

fn errno(error: &io::Error) -> c_int {
    match error.kind() {
        io::ErrorKind::NotFound => libc::ENOENT,
        io::ErrorKind::AlreadyExists => libc::EEXIST,
        io::ErrorKind::NotADirectory => libc::ENOTDIR,
        io::ErrorKind::IsADirectory => libc::EISDIR,
        io::ErrorKind::StorageFull => libc::ENOSPC,
        io::ErrorKind::CrossesDevices => libc::EXDEV,
        io::ErrorKind::WouldBlock => libc::EWOULDBLOCK,
        _ => error.raw_os_error().unwrap_or(libc::EIO),
    }
}

/// The return type of a libc function.
trait LibcReturn {
    /// The value that indicates an error.
    const VALUE: Self;
}

impl LibcReturn for c_int {
    const VALUE: Self = -1;
}

impl LibcReturn for ssize_t {
    const VALUE: Self = -1;
}

impl<T> LibcReturn for *mut T {
    const VALUE: Self = ptr::null_mut();
}
