//! File handles for [`FaultDisk`](super::FaultDisk).

use std::{io, sync::Arc};

use parking_lot::{Condvar, Mutex};

use super::{
    State,
    nodes::{File, Node},
};
use crate::disk::DiskFile;

pub(super) struct FaultFile {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) resumed: Arc<Condvar>,
    pub(super) inode: u64,
    pub(super) handle: u64,
}

impl std::fmt::Debug for FaultFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FaultFile({})", self.inode)
    }
}

impl Drop for FaultFile {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if let Ok(file) = state.file_mut(self.inode)
            && file.lock == Some(self.handle)
        {
            file.lock = None;
        }
    }
}

impl FaultFile {
    fn change(&self, change: impl FnOnce(&mut File)) -> io::Result<()> {
        let mut state = self.state.lock();
        let result = state.start_operation()?;
        change(state.file_mut(self.inode)?);
        result
    }
}

impl DiskFile for FaultFile {
    fn size(&self) -> io::Result<u64> {
        let state = self.state.lock();
        state.check_running()?;
        Ok(state.file(self.inode)?.content.len() as u64)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.state.lock();
        state.check_running()?;
        let content = &state.file(self.inode)?.content;
        let from = content.len().min(offset as usize);
        let len = buf.len().min(content.len() - from);
        buf[..len].copy_from_slice(&content[from..from + len]);
        Ok(len)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let result = state.start_operation()?;
        if let Some(point) = state.crash_points.iter_mut().flatten().next_back() {
            point.write = Some((self.inode, offset as usize, bytes.to_vec()));
        }
        state.check_space(self.inode, offset + bytes.len() as u64)?;
        let written = match &result {
            Ok(()) => bytes.len(),
            // Round a partial write down to a multiple of 8 bytes, because hardware never transfers less than a word.
            Err(_) => state.random.below(bytes.len() as u64 + 1) as usize & !7,
        };
        state
            .file_mut(self.inode)?
            .write(&bytes[..written], offset as usize);
        result
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.state.lock().check_space(self.inode, size)?;
        self.change(|file| {
            if size as usize > file.content.len() {
                file.set_length(size as usize);
            }
        })
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.change(|file| file.set_length(size as usize))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        while state.stalled {
            self.resumed.wait(&mut state);
        }
        let result = state.start_operation()?;
        let State { nodes, random, .. } = &mut *state;
        if let Some(Node::File(file)) = nodes.get_mut(&self.inode) {
            match &result {
                Ok(()) => file.sync(|| true),
                Err(_) => file.sync(|| random.flip_coin()),
            }
        }
        result
    }

    fn identity(&self) -> io::Result<Option<(u64, u64)>> {
        Ok(Some((0, self.inode)))
    }

    fn try_lock(&self) -> io::Result<bool> {
        let mut state = self.state.lock();
        state.check_running()?;
        let file = state.file_mut(self.inode)?;
        let is_available = file.lock.is_none_or(|holder| holder == self.handle);
        if is_available {
            file.lock = Some(self.handle);
        }
        Ok(is_available)
    }
}
