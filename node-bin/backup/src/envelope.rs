//! The object envelope: content is compressed with gzip and then encrypted with age.
//!
//! The gzip header holds the object's name and the trailer holds a checksum, so a truncated, modified or renamed object
//! fails to open. However, age does not authenticate the sender, so anyone with the public key can create a valid
//! object.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Write},
    panic::resume_unwind,
    path::Path,
    thread,
};

use age::{DecryptError, Decryptor, Encryptor, Identity, Recipient, pq, x25519};
use flate2::{Compression, GzBuilder, bufread::GzDecoder};

use crate::{error::BackupError, name::Name};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Maximum size of a key file.
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// The public keys that objects are encrypted to. If there are none, objects are not encrypted.
#[derive(Default)]
pub(crate) struct Recipients(Vec<Box<dyn Recipient + Send + Sync>>);

impl Recipients {
    #[allow(
        deprecated,
        reason = "most installed versions of age-keygen make only X25519 keys"
    )]
    pub(crate) fn parse(keys: &[String]) -> Result<Recipients, BackupError> {
        let mut recipients = Recipients::default();
        for (key, number) in keys.iter().zip(1..) {
            recipients.0.push(
                match (
                    key.parse::<x25519::Recipient>(),
                    key.parse::<pq::Recipient>(),
                ) {
                    (Ok(key), _) => Box::new(key),
                    (_, Ok(key)) => Box::new(key),
                    _ => return Err(BackupError::Recipient(number)),
                },
            );
        }
        if !recipients.0.is_empty() {
            recipients.encryptor()?;
        }
        Ok(recipients)
    }

    fn encryptor(&self) -> Result<Encryptor, BackupError> {
        let keys = self.0.iter().map(|key| &**key as &dyn Recipient);
        Encryptor::with_recipients(keys).or(Err(BackupError::MixedRecipients))
    }

    /// Writes the object `name` with this content.
    pub(crate) fn seal(
        &self,
        name: Name,
        content: &mut dyn Read,
        writer: &mut dyn Write,
    ) -> io::Result<()> {
        let mut compress = |writer: &mut dyn Write| {
            // Use the fastest level, because the member is also serving clients.
            let header = GzBuilder::new().filename(name.to_string());
            let mut gzip = header.write(Vec::new(), Compression::fast());
            let mut chunk = Vec::new();
            while content.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
                // Segments keep their priority, because they determine how much a disaster loses.
                if matches!(name, Name::Base(..)) && chunk.len() == CHUNK_BYTES {
                    at_low_priority(|| gzip.write_all(&chunk))?;
                } else {
                    gzip.write_all(&chunk)?;
                }
                writer.write_all(gzip.get_ref())?;
                gzip.get_mut().clear();
                chunk.clear();
            }
            writer.write_all(&gzip.finish()?)
        };
        if self.0.is_empty() {
            return compress(writer);
        }
        let encryptor = self.encryptor().map_err(io::Error::other)?;
        let mut encrypted = encryptor.wrap_output(writer)?;
        compress(&mut encrypted)?;
        encrypted.finish().map(drop)
    }
}

/// Number of bytes that are compressed at a time. This takes about a hundred times as long as starting a thread.
const CHUNK_BYTES: usize = 1 << 20;

/// Runs `work` on a low-priority thread. The calling thread must keep its priority, because uploading can spawn threads.
fn at_low_priority(work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
    thread::scope(|scope| {
        let worker = thread::Builder::new()
            .name("bulk".into())
            .spawn_scoped(scope, || {
                node_host::threads::lower_priority();
                work()
            });
        worker?.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// A set of age private keys.
#[derive(Default)]
pub struct Identities(Vec<Box<dyn Identity>>);

impl Identities {
    /// Reads a key file written by `age-keygen`, which may contain several keys.
    pub fn read(path: &Path) -> Result<Identities, BackupError> {
        read_keys(path, |text| {
            let lines = text.lines().map(str::trim);
            let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
            let keys: Option<Vec<_>> = keys.map(parse_identity).collect();
            let keys = keys.filter(|keys| !keys.is_empty()).map(Identities);
            keys.ok_or_else(|| "each line must be a key that begins with AGE-SECRET-KEY-".into())
        })
    }

    /// Adds further keys.
    pub fn add(&mut self, other: Identities) {
        self.0.extend(other.0);
    }
}

fn parse_identity(key: &str) -> Option<Box<dyn Identity>> {
    match key.parse::<x25519::Identity>() {
        Ok(key) => Some(Box::new(key)),
        Err(_) => Some(Box::new(key.parse::<pq::Identity>().ok()?)),
    }
}

/// Reads a file that contains secrets. Errors from `parse` must not quote them.
pub(crate) fn read_keys<T>(
    path: &Path,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<T, BackupError> {
    let read = || {
        let text = io::read_to_string(File::open(path)?.take(MAX_KEY_FILE_BYTES))?;
        parse(&text).map_err(io::Error::other)
    };
    // Users sometimes pass the key itself instead of a path, and it must not appear in the error.
    let is_key = path.to_string_lossy().contains("AGE-SECRET-KEY-");
    read().map_err(|source| BackupError::KeyFile {
        path: if is_key {
            "(a key, not a file)".into()
        } else {
            path.into()
        },
        source,
    })
}

/// Streams the content of the object `name` to `consume`. The content is verified only once this function returns `Ok`.
pub fn unseal(
    name: Name,
    mut object: impl BufRead,
    identities: &Identities,
    consume: &mut dyn FnMut(&[u8]) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let corrupt = |error| BackupError::corrupt(name, error);
    if object.fill_buf().map_err(corrupt)?.starts_with(&GZIP_MAGIC) {
        return decompress(name, &mut object, consume);
    }
    // Use fixed messages, because formatting the `age` crate's errors would link its translated messages into the
    // binary.
    let decrypt_error = |error| match error {
        DecryptError::NoMatchingKeys if identities.0.is_empty() => {
            BackupError::NoIdentity(name.to_string())
        }
        DecryptError::NoMatchingKeys => BackupError::WrongIdentity(name.to_string()),
        _ => BackupError::corrupt(
            name,
            "the object does not start with a valid gzip or age header",
        ),
    };
    // The limit prevents an unterminated header from exhausting memory.
    let mut limited = object.take(MAX_KEY_FILE_BYTES);
    let mut header = Vec::new();
    limited.read_to_end(&mut header).map_err(corrupt)?;
    Decryptor::new_buffered(&header[..]).map_err(decrypt_error)?;
    let decryptor = Decryptor::new_buffered((&header[..]).chain(limited.into_inner()))
        .map_err(decrypt_error)?;
    let keys = identities.0.iter().map(|key| &**key);
    let decrypted = decryptor.decrypt(keys).map_err(decrypt_error)?;
    decompress(name, &mut BufReader::new(decrypted), consume)
}

fn decompress(
    name: Name,
    compressed: &mut dyn BufRead,
    consume: &mut dyn FnMut(&[u8]) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let corrupt = |error| BackupError::corrupt(name, error);
    let mut gzip = GzDecoder::new(compressed);
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut bytes = gzip.read(&mut buffer).map_err(corrupt)?;
    let stored_name = gzip.header().and_then(|header| header.filename());
    if stored_name != Some(name.to_string().as_bytes()) {
        return Err(BackupError::corrupt(
            name,
            "the object was renamed after it was uploaded",
        ));
    }
    while bytes > 0 {
        consume(&buffer[..bytes])?;
        bytes = gzip.read(&mut buffer).map_err(corrupt)?;
    }
    // Reading to the end of the input also makes `age` authenticate its last chunk.
    match gzip.into_inner().fill_buf().map_err(corrupt)? {
        [] => Ok(()),
        _ => Err(BackupError::corrupt(
            name,
            "the object has unexpected trailing data",
        )),
    }
}
