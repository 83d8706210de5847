//! Destinations of log lines: standard streams and files, one of which may be rotated.

use std::{
    env,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use jiff::Timestamp;
use node_config::{LogConfig, LogOutput, LogRotation};

use super::{InitError, line::syslog_prefix};

/// Retry delay when a non-blocking pipe is full.
const FULL_PIPE_DELAY: Duration = Duration::from_millis(10);

/// One output of a log.
pub(super) enum Output {
    Stderr,
    /// Standard error, which is a stream to systemd's journal.
    Journal,
    Stdout,
    File(File),
    Rotated(RotatingFile),
}

impl Output {
    /// Opens all outputs of a log.
    pub(super) fn open_all(config: &LogConfig) -> Result<Vec<Output>, InitError> {
        let open = |output: &LogOutput| match (output, config.rotation) {
            (LogOutput::Journal, _) if is_stderr_the_journal() => Ok(Output::Journal),
            (LogOutput::Stderr | LogOutput::Journal, _) => Ok(Output::Stderr),
            (LogOutput::Stdout, _) => Ok(Output::Stdout),
            (LogOutput::File(path), rotation) => {
                let result = match rotation {
                    Some(rotation) => RotatingFile::open(path, rotation).map(Output::Rotated),
                    None => open_for_append(path).map(Output::File),
                };
                result.map_err(|source| InitError::Open {
                    path: path.clone(),
                    source,
                })
            }
        };
        config.outputs.iter().map(open).collect()
    }

    /// Writes a line. Blocks while the output is full.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        match self {
            Output::Stderr => write_all_blocking(io::stderr().lock(), line),
            Output::Journal => {
                let line = [syslog_prefix(line).as_bytes(), line].concat();
                write_all_blocking(io::stderr().lock(), &line)
            }
            Output::Stdout => write_all_blocking(io::stdout().lock(), line),
            Output::File(file) => file.write_all(line),
            Output::Rotated(file) => file.write(line),
        }
    }
}

/// systemd identifies the journal's stream by its device and inode (systemd.exec(5), `$JOURNAL_STREAM`).
fn is_stderr_the_journal() -> bool {
    let stderr = io::stderr().as_fd().try_clone_to_owned();
    let metadata = stderr.and_then(|stderr| File::from(stderr).metadata());
    metadata.is_ok_and(|file| {
        env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", file.dev(), file.ino()))
    })
}

/// Like `write_all`, but also handles a stream that the parent process has made non-blocking.
fn write_all_blocking(mut stream: impl Write, mut line: &[u8]) -> io::Result<()> {
    while !line.is_empty() {
        match stream.write(line) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => line = &line[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                thread::sleep(FULL_PIPE_DELAY)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).open(path)
}

/// A log file that is rotated when full. Rotated files have a timestamp inserted before the extension.
pub(super) struct RotatingFile {
    path: PathBuf,
    rotation: LogRotation,
    file: File,
    size: u64,
}

impl RotatingFile {
    fn open(path: &Path, rotation: LogRotation) -> io::Result<RotatingFile> {
        // etcd creates the parent directory only when rotation is enabled.
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = open_for_append(path)?;
        let size = file.metadata()?.len();
        Ok(RotatingFile {
            path: path.into(),
            rotation,
            file,
            size,
        })
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + line.len() as u64 > self.rotation.size_max {
            // If the file cannot be renamed, keep appending to it. An oversized log is better than no log.
            let _ = self.rotate();
        }
        // Count only successful writes. Otherwise, on a full disk, rotation would replace the old files with empty
        // ones.
        self.file.write_all(line)?;
        self.size += line.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let (stem, extension) = self.name_parts();
        let time = Timestamp::now()
            .strftime("%Y-%m-%dT%H-%M-%S.%6f")
            .to_string();
        fs::rename(
            &self.path,
            self.path
                .with_file_name(format!("{stem}-{time}{extension}")),
        )?;
        self.file = open_for_append(&self.path)?;
        self.size = 0;
        self.remove_old_files()
    }

    fn name_parts(&self) -> (String, String) {
        let part =
            |part: Option<&std::ffi::OsStr>| part.map(|part| part.to_string_lossy().into_owned());
        let extension = part(self.path.extension()).map(|extension| format!(".{extension}"));
        (
            part(self.path.file_stem()).unwrap_or_default(),
            extension.unwrap_or_default(),
        )
    }

    fn remove_old_files(&self) -> io::Result<()> {
        let LogRotation {
            days_max,
            files_max,
            ..
        } = self.rotation;
        if days_max == 0 && files_max == 0 {
            return Ok(());
        }
        let (stem, extension) = self.name_parts();
        let is_rotated = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let time = name.strip_circumfix(&format!("{stem}-"), &extension);
            time.is_some_and(|time| {
                time.len() == 26 && time.starts_with(|c: char| c.is_ascii_digit())
            })
        };
        let directory = self.path.parent();
        let directory = directory.filter(|path| !path.as_os_str().is_empty());
        let entries = fs::read_dir(directory.unwrap_or(Path::new(".")))?.flatten();
        let mut rotated: Vec<PathBuf> = entries
            .map(|entry| entry.path())
            .filter(is_rotated)
            .collect();
        // The names contain the time of the rotation, so this puts the newest first.
        rotated.sort_by(|a, b| b.cmp(a));
        let max_retained = match files_max {
            0 => usize::MAX,
            files => usize::try_from(files).unwrap_or(usize::MAX),
        };
        let age_max = Duration::from_secs(days_max.saturating_mul(24 * 3600));
        let is_too_old = |path: &PathBuf| {
            let modified = fs::metadata(path).and_then(|file| file.modified());
            let age = modified.ok().and_then(|modified| modified.elapsed().ok());
            days_max > 0 && age.is_some_and(|age| age > age_max)
        };
        for (index, path) in rotated.iter().enumerate() {
            if index >= max_retained || is_too_old(path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_files_are_rotated_and_the_oldest_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        fs::write(dir.path().join("etcd-notes.log"), "not ours").unwrap();
        let rotation = LogRotation {
            size_max: 10,
            days_max: 0,
            files_max: 2,
        };
        let mut file = RotatingFile::open(&path, rotation).unwrap();
        for line in [
            "1234567\n",
            "2234567\n",
            "3234567\n",
            "4234567\n",
            "5234567\n",
        ] {
            file.write(line.as_bytes()).unwrap();
        }
        let mut contents: Vec<_> = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap())
            .collect();
        contents.sort();
        assert_eq!(
            contents,
            ["3234567\n", "4234567\n", "5234567\n", "not ours"]
        );
        assert_eq!(fs::read_to_string(path).unwrap(), "5234567\n");
    }

    #[test]
    fn a_non_blocking_stream_receives_complete_lines() {
        let (writer, reader) = std::os::unix::net::UnixStream::pair().unwrap();
        writer.set_nonblocking(true).unwrap();
        let line = "x".repeat(1 << 20);
        let reader_thread = thread::spawn(|| io::read_to_string(reader).unwrap());
        write_all_blocking(writer, line.as_bytes()).unwrap();
        assert!(reader_thread.join().unwrap() == line);
    }

    #[test]
    fn an_open_error_includes_the_file_path() {
        let outputs = vec![LogOutput::File("/nonexistent/etcd.log".into())];
        let error = Output::open_all(&LogConfig {
            outputs,
            ..LogConfig::default()
        })
        .err()
        .unwrap();
        assert!(
            error.to_string().contains("/nonexistent/etcd.log"),
            "{error}"
        );
    }
}
