//! Command option names, as one enum per value type, so that a misspelled name is a compile error.

macro_rules! options {
    ($(#[$doc:meta])* $kind:ident: $($option:ident = $name:literal,)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy)]
        pub(crate) enum $kind {
            $($option,)*
        }

        impl $kind {
            /// The option's long name, without the leading dashes.
            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $($kind::$option => $name,)*
                }
            }
        }
    };
}

options! {
    /// A boolean option.
    Switch:
    AutoCompact = "auto-compact", AutoDefrag = "auto-defrag", Cluster = "cluster", CountOnly = "count-only",
    DestInsecureTransport = "dest-insecure-transport", Detail = "detail", Force = "force", FromKey = "from-key",
    Hex = "hex", IgnoreLease = "ignore-lease", IgnoreValue = "ignore-value", InsecureDiscovery = "insecure-discovery",
    Interactive = "interactive", Keys = "keys", KeysOnly = "keys-only", Learner = "learner", Listen = "listen",
    NoDestPrefix = "no-dest-prefix", NoPassword = "no-password", Once = "once", Overwrite = "overwrite",
    Physical = "physical", Prefix = "prefix", PrevKv = "prev-kv", PrintValueOnly = "print-value-only",
    ProgressNotify = "progress-notify", Range = "range", Stream = "stream", Yes = "yes",
}

options! {
    /// An integer option.
    Number:
    Limit = "limit", MaxCreateRev = "max-create-rev", MaxModRev = "max-mod-rev", MaxTxnOps = "max-txn-ops",
    MinCreateRev = "min-create-rev", MinModRev = "min-mod-rev", Rev = "rev", Ttl = "ttl",
}

options! {
    /// A string option.
    Text:
    Consistency = "consistency", DataDir = "data-dir", DestCacert = "dest-cacert", DestCert = "dest-cert",
    DestKey = "dest-key", DestPassword = "dest-password", DestPrefix = "dest-prefix", DestUser = "dest-user",
    DiscoverySrv = "discovery-srv", DiscoverySrvName = "discovery-srv-name", From = "from", Last = "last",
    KubernetesNamespace = "kubernetes-namespace", KubernetesPrefix = "kubernetes-prefix", Lease = "lease",
    Load = "load", NewUserPassword = "new-user-password", Order = "order", PeerUrls = "peer-urls", Prefix = "prefix",
    SortBy = "sort-by", Timeout = "timeout", WriteOut = "write-out",
}

options! {
    /// A repeatable option that takes arbitrary bytes.
    List:
    Prefix = "prefix",
}

#[cfg(test)]
mod tests {
    use std::fs;

    /// An option that appears only in the table already counts as used for the compiler, so check that some command
    /// reads it.
    #[test]
    fn every_option_is_read_by_a_command() {
        let src_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/src");
        let mut code = String::new();
        for file in fs::read_dir(src_dir).unwrap().map(Result::unwrap) {
            let text = fs::read_to_string(file.path()).unwrap_or_default();
            let is_table = file.file_name() == "table.rs";
            code.extend(
                text.lines()
                    .filter(|line| !is_table || line.contains(".args.")),
            );
        }
        let tokenize = |text: &'_ str| -> Vec<String> {
            let tokens = text.split(|ch: char| !ch.is_alphanumeric() && ch != ':');
            tokens.map(Into::into).collect()
        };
        let used_tokens = tokenize(&code);
        for word in tokenize(include_str!("table.rs")) {
            let is_option = ["Switch::", "Number::", "Text::", "List::"]
                .iter()
                .any(|kind| word.starts_with(kind));
            assert!(
                !is_option || used_tokens.contains(&word),
                "{word} has no effect"
            );
        }
    }
}
