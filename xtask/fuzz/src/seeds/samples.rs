//! Seeds that are short enough to write as literals.

/// The chunk size (7) and the parent's length (8), followed by a write inside the parent and one that extends it.
pub const DELTA: &[u8] = b"\x07\x08\
    \0\0\0\0\0\0\0\x01\0\0\0\x02ab\
    \0\0\0\0\0\0\0\x08\0\0\0\x03xyz";

/// A 60-second Lease that is marked for deletion, in protobuf, JSON and CBOR.
pub const KUBERNETES_OBJECTS: &[&[u8]] = &[
    b"k8s\0\x0a\x04\x0a\x02v1\x12\x0a\x0a\x04\x4a\x02\x08\x01\x12\x02\x10\x3c",
    br#"{"metadata":{"deletionTimestamp":"2026"},"spec":{"leaseDurationSeconds":60}}"#,
    b"\xd9\xd9\xf7\xa3\x61a\x83\xf9\x3e\0\x39\x01\x2b\xd6\x41\xff\
      \x48metadata\xa1\x51deletionTimestamp\x442026\
      \x44spec\xa1\x54leaseDurationSeconds\x18\x3c",
];

/// A `resolv.conf` file with every supported directive.
pub const RESOLV_CONF: &str = "# Comment\nnameserver 192.0.2.1\nnameserver 2001:db8::1\n\
    domain b.example\nsearch a.example .\n\
    options ndots:5 timeout:3 attempts:1 rotate single-request use-vc trust-ad no-reload\n";

/// A hosts file with both address families.
pub const HOSTS: &str = "192.0.2.1 db DB.example. # comment\r\n2001:db8::1\tdb\n";

/// An `nsswitch.conf` file that selects only DNS.
pub const NSSWITCH: &str = "passwd: files\nhosts: resolve [!UNAVAIL=return] dns # comment\n";

/// A header and a question, followed by A, AAAA, SRV, PTR and OPT records with compressed names.
pub const DNS_RESPONSE: &[u8] = b"\0\x01\x81\x80\0\x01\0\x04\0\0\0\x01\
    \x07example\0\0\xff\0\x01\
    \xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\xc0\0\x02\x01\
    \xc0\x0c\0\x1c\0\x01\0\0\0\x3c\0\x10\x20\x01\x0d\xb8\0\0\0\0\0\0\0\0\0\0\0\x01\
    \xc0\x0c\0\x21\0\x01\0\0\0\x3c\0\x0a\0\0\0\0\x09\x4c\x01s\xc0\x0c\
    \xc0\x0c\0\x0c\0\x01\0\0\0\x3c\0\x04\x01p\xc0\x0c\
    \0\0\x29\x04\xd0\0\0\0\0\0\0";

/// A command line with one argument per line, and individual flag values.
pub const FLAGS: &[&str] = &[
    "--name\na\n-pre-vote\n--snapshot-count=0x1_0\n--quota-backend-bytes=-1\n\
     --feature-gates=AllAlpha=true,LeaseCheckpoint=0\n--cors=*",
    "1h2m3.5s4µs",
    "1.5 GiB",
    "https://[::1]:2380",
    "unix://a:1",
    "3.6.0-rc.1+build",
    "jwt,sign-method=RS256,ttl=5m",
];

/// A follower at index 1 needs the log up to entry 3 of term 2. The records are the metadata, the empty snapshot, three
/// entries of term 1, an entry that overwrites the last of them, and a hard state that commits it.
pub const WAL_RECORDS: &[u8] = b"\x03\x02\x01\
    \x01\x04\x08\x01\x10\x01\
    \x05\x04\x08\0\x10\0\
    \x02\x06\x08\0\x10\x01\x18\x01\
    \x02\x09\x08\0\x10\x01\x18\x02\x22\x01a\
    \x02\x06\x08\0\x10\x01\x18\x03\
    \x02\x06\x08\0\x10\x02\x18\x03\
    \x03\x06\x08\x02\x10\x01\x18\x03";
