//! The configuration files, server faults and lookups on which the resolvers are compared.

use std::fmt;

use super::servers::{
    Server::{self, *},
    resolv_conf,
};

/// A forward, a reverse and an SRV lookup that a healthy server answers.
const FOUND: &str = "db.corp.test ptr:10.0.0.7 srv:_s._tcp.corp.test";
const NOT_FOUND: &str = "!db.corp.test !ptr:10.0.0.7 !srv:_s._tcp.corp.test";

/// A machine's configuration, and the lookups to run on it.
#[derive(Default)]
pub struct Case {
    pub resolv_conf: String,
    hosts: Vec<u8>,
    nsswitch: &'static str,
    pub host_name: &'static str,
    pub godebug: &'static str,
    /// Space-separated arguments for the lookup tools. Exactly those that start with `!` must fail, so that a broken
    /// setup cannot pass by failing both resolvers.
    pub lookups: String,
}

impl Case {
    /// The files in `/etc`. Empty ones are left out.
    pub fn files(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let files = [
            ("resolv.conf", self.resolv_conf.as_bytes()),
            ("hosts", &self.hosts),
            ("nsswitch.conf", self.nsswitch.as_bytes()),
        ];
        files.into_iter().filter(|(_, bytes)| !bytes.is_empty())
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "on host {}", self.host_name)?;
        for (name, bytes) in self.files() {
            let text = bytes.escape_ascii().to_string();
            write!(f, ", {name}: \"{text:.200}\"")?;
        }
        Ok(())
    }
}

/// A case whose `resolv.conf` lists `servers`, followed by `lines`.
fn case(servers: &[Server], lines: &str, lookups: &str) -> Case {
    Case {
        resolv_conf: resolv_conf(servers) + lines,
        host_name: "n1",
        lookups: lookups.into(),
        ..Case::default()
    }
}

pub fn all() -> Vec<Case> {
    let groups = [
        faults(),
        options(),
        search_lists(),
        names(),
        sources(),
        vec![hosts_file(), address_order()],
    ];
    groups.into_iter().flatten().collect()
}

fn faults() -> Vec<Case> {
    let mut cases = Vec::new();
    let recoverable_faults = [
        Private,
        LinkLocal,
        Down,
        Unroutable,
        FailsA,
        Fails,
        Refuses,
        Lame,
        BadVersion,
        RejectsEdns,
        Truncates,
        TruncatesTcpToo,
        TruncatesThenCloses,
        Noisy,
        ChangesCase,
        CutsHeader,
    ];
    for lines in ["", "options use-vc"] {
        cases.extend(recoverable_faults.map(|first| case(&[first, Public], lines, FOUND)));
        let definitive_failures = [Denies, NoData, LameWithEdns, CutsData];
        cases.extend(definitive_failures.map(|first| case(&[first, Public], lines, NOT_FOUND)));
    }
    let single_attempt = "options timeout:1 attempts:1";
    cases.extend([
        case(&[Slow, Public], "", "db.corp.test"),
        case(&[Silent, Public], single_attempt, FOUND),
        case(&[Silent], "options timeout:0", "!db.corp.test"),
        case(
            &[TruncatesThenHangs, Public],
            single_attempt,
            "db.corp.test",
        ),
        case(&[DropsAaaa], single_attempt, "db.corp.test"),
        case(&[FailsA], "", "db.corp.test !v4.corp.test"),
        case(&[Oversized, Public], "", "many.corp.test"),
        case(&[CutsData, Public], "search other.test", NOT_FOUND),
        // A resolver that ignores "port unreachable" would not finish.
        case(&[Down, Private], "options timeout:3600", FOUND),
        case(&[Fails, Refuses, Lame, Private], "", NOT_FOUND),
    ]);
    cases
}

fn options() -> Vec<Case> {
    let mut cases = vec![
        case(&[], "", FOUND),
        case(
            &[],
            "nameserver db.corp.test\nnameserver 127.0.0.2:53",
            FOUND,
        ),
        case(&[], "nameserver 127.0.0.2#comment\nnameserver 127.2", FOUND),
        case(
            &[],
            "; a\r\nsortlist b\r\n\tnameserver\t127.0.0.2 # c\r\n",
            FOUND,
        ),
        case(&[], "nameserver ::ffff:127.0.0.2", FOUND),
        case(
            &[],
            "nameserver fe80::1%missing\nnameserver 127.0.0.2",
            FOUND,
        ),
        case(
            &[Private, Fails, Public],
            "options rotate single-request",
            &[FOUND; 3].join(" "),
        ),
        Case {
            godebug: "netedns0=1,netedns0=0",
            ..case(&[RejectsEdns], "", "db.corp.test some.corp.test")
        },
    ];
    let options = "attempts:0 attempts:1 attempts:7 attempts:3x attempts:-1 attempts timeout:99999999999999999999 \
        single-request single-request-reopen usevc tcp trust-ad edns0 no-reload no-aaaa inet6";
    for option in options.split(' ') {
        cases.push(case(
            &[Fails, Refuses],
            &format!("options unknown {option}"),
            NOT_FOUND,
        ));
    }
    cases
}

fn search_lists() -> Vec<Case> {
    let lookups = "db v4 etcd-0.etcd db.corp.test db.corp.test. !db. !gone !a.b.c.d.e.f.g.h.i.j.k.l.m.n.o.p \
        srv:_s._tcp !srv:_s._tcp. !ptr:10.0.0.9";
    let mut cases = Vec::new();
    for ndots in ["0", "1", "2", "5", "99", "x"] {
        let lines = format!("search other.test corp.test\noptions ndots:{ndots}");
        cases.push(case(&[Private, Public], &lines, lookups));
    }
    for lines in [
        "search broken.test corp.test.",
        "search other.test\ndomain corp.test ignored.test",
        "domain other.test\nsearch corp.test corp.test",
        "search . a..b .c onion -- corp.test",
        "search a b c d e f g h corp.test",
        "search a # ; corp.test",
        &format!("search {} corp.test", "a".repeat(64)),
    ] {
        cases.push(case(&[Private], lines, lookups));
    }
    for (lines, lookups) in [
        ("", "db"),
        ("search .", "db"),
        ("search a\nsearch", "db"),
        ("search a", "!db"),
        ("domain .", "!db"),
    ] {
        cases.push(Case {
            host_name: "n1.corp.test",
            ..case(&[Private], lines, lookups)
        });
    }
    cases
}

fn names() -> Vec<Case> {
    let long_name = |bytes: usize| "abcdefghi.".repeat(24) + &"a".repeat(bytes - 240);
    [
        "v4 v6 ula alias !dangling some many DB.Corp.Test localhost",
        "srv:_alias._tcp srv:_none._tcp !srv:_invalid._tcp !srv:db !srv:a/b",
        "ptr:10.0.0.8 ptr:2001:db8::abc ptr:::ffff:10.0.0.7",
        "10.1.2.3 ::1 fe80::2%v0 fe80::2%missing !127.1 !0 !010.0.0.1 !1.2.3.4.5 !0x7f.1",
        "! !a..b !.a !-a !a- !a_b !1-2 !a*b !a\\.b !é !a.onion !a.ONION. !a.local !a.localhost !a.invalid",
        &format!("!{} !{}", "a".repeat(63), "a".repeat(64)),
        &format!("!{} !{}", long_name(243), long_name(244)),
&format!("!{0} !{0}. !{1}", long_name(253), long_name(254)),
    ]
    .map(|lookups| case(&[Private, Public], "search corp.test", lookups))
    .into()
}

fn sources() -> Vec<Case> {
    // Names that only the hosts file knows, followed by names that only DNS knows.
    let both = "listed ptr:10.0.0.9 v4.corp.test ptr:10.0.0.8";
    let files = "listed ptr:10.0.0.9 !v4.corp.test !ptr:10.0.0.8";
    let dns = "!listed !ptr:10.0.0.9 v4.corp.test ptr:10.0.0.8";
    let nsswitch_case = |server, nsswitch, lookups: &str| Case {
        hosts: b"10.0.0.7 db.corp.test\n10.0.0.9 listed\n".into(),
        nsswitch,
        ..case(&[server], "", lookups)
    };
    let mut cases = vec![nsswitch_case(
        Fails,
        "hosts: dns files",
        "listed !ptr:10.0.0.9",
    )];
    for (nsswitch, lookups) in [
        ("", both),
        ("passwd: files\nhosts:\n", both),
        ("hosts: files dns", both),
        ("# a\n\n hosts :\tdns  files\r\n", both),
        ("hosts: files # dns", files),
        ("hosts: dns", dns),
        ("hosts: dns\nhosts: files dns", both),
        ("hosts: files [NOTFOUND=return UNAVAIL=return] dns", both),
        ("hosts: files mdns4_minimal [NOTFOUND=return] dns", both),
        (
            "hosts: resolve [!UNAVAIL=return] files myhostname dns",
            both,
        ),
        ("hosts: resolve files", both),
        ("hosts: files myhostname", both),
        ("hosts: resolve", dns),
        ("hosts: dns\nmalformed", both),
        ("hosts: dns [NOTFOUND=return", both),
        ("hosts: dns\ngroup: files [merge]", both),
    ] {
        cases.push(nsswitch_case(
            Private,
            nsswitch,
            &format!("{FOUND} {lookups}"),
        ));
    }
    cases
}

fn hosts_file() -> Case {
    let hosts = b"# caf\xe9\n10.1.0.1 one One.Example. caf\xe9 # comment\r\n\t10.1.0.2\tone two two top. a*b#c\n\
        2001:DB8:0::5 one\nbad bad\n010.1.0.3 bad\n10.1.0.4\nfe80::5%v0 zoned\n::ffff:10.1.0.6 mapped\n\
        10.1.0.7 short.corp.test\n10.1.0.1 last";
    let lookups = "one ONE !one. one.example one.example. two !top top. a*b !comment !bad zoned mapped !short last \
        ptr:10.1.0.1 ptr:10.1.0.2 ptr:2001:db8::5 !ptr:10.1.0.4 !ptr:10.1.0.6 ptr:fe80::5";
    Case {
        hosts: hosts.into(),
        ..case(&[Private], "search corp.test", lookups)
    }
}

/// One host for each ordered pair of addresses, and one with all of them.
fn address_order() -> Case {
    let addresses = "127.0.0.9 10.0.0.2 10.200.0.2 169.254.1.2 198.51.100.2 192.0.2.2 ::ffff:10.0.0.3 ::1 \
        2001:db8::2 2001:db8::ffff:2 2001:db8:1::2 2001:db8:f::2 2001::2 2002::2 3ffe::2 3fff::2 fd00::2 fec0::2 \
        fe80::2 fe80::3%v0";
    let mut hosts = String::new();
    let mut lookups = String::from("all");
    for (i, first) in addresses.split(' ').enumerate() {
        hosts += &format!("{first} all\n");
        for (j, second) in addresses.split(' ').enumerate() {
            hosts += &format!("{first} h{i}-{j}\n{second} h{i}-{j}\n");
            lookups += &format!(" h{i}-{j}");
        }
    }
    Case {
        hosts: hosts.into(),
        ..case(&[Private], "", &lookups)
    }
}
