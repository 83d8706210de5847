//! The keys under which the Kubernetes API server stores its objects. This module performs no I/O.
//!
//! Below the API server's `--etcd-prefix`, a key is `RESOURCE/NAMESPACE/NAME`, or `RESOURCE/NAME` for a cluster-scoped
//! object. Names never contain a slash. `RESOURCE` is one path segment, such as `pods`, `minions` or `ingress`, with
//! two exceptions:
//! - Custom resources, their definitions and API services use `GROUP/PLURAL`. Such a group always contains a dot, and
//!   the name of a built-in resource never does.
//! - Services and Endpoints use `services/specs` and `services/endpoints`.
//!
//! Kubernetes: pkg/kubeapiserver/default_storage_factory_builder.go, `SpecialDefaultResourcePrefixes`.

use bytes::Bytes;
use go_fmt::quoted;
use node_cli::failure::{Failure, Outcome};

/// Maximum length of a namespace's name, which is a DNS label.
const MAX_NAME_BYTES: usize = 63;

/// The prefix of all keys that an API server writes. It starts and ends with a slash.
#[derive(Clone)]
pub(crate) struct Registry(String);

impl Registry {
    /// Normalizes the value of `--etcd-prefix` as the API server does.
    pub(crate) fn new(etcd_prefix: &str) -> Registry {
        let segments = etcd_prefix
            .split('/')
            .filter(|segment| !matches!(*segment, "" | "."));
        Registry(segments.fold(String::from("/"), |path, segment| path + segment + "/"))
    }

    pub(crate) fn prefix(&self) -> Bytes {
        self.0.clone().into()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(self.0.as_bytes())
    }

    /// The key of the Lease object that the leading `kube-controller-manager` renews.
    pub(super) fn controller_lease(&self) -> String {
        format!("{}leases/kube-system/kube-controller-manager", self.0)
    }
}

/// The keys of one namespace.
pub(crate) struct Namespace {
    pub name: String,
    /// The key of the Namespace object itself.
    pub key: Bytes,
    registry: Registry,
}

impl Namespace {
    pub(crate) fn new(registry: &Registry, name: &str) -> Outcome<Namespace> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        if name.len() > MAX_NAME_BYTES || !name.bytes().all(is_allowed) || name.starts_with('-') {
            return Err(Failure::arguments(format!(
                "--kubernetes-namespace needs the name of a namespace, as `kubectl get namespaces` prints it, \
                 not {}",
                quoted(name)
            )));
        }
        Ok(Namespace {
            name: name.into(),
            key: format!("{}namespaces/{name}", registry.0).into(),
            registry: registry.clone(),
        })
    }

    /// Whether a key holds the Namespace object or an object in the namespace.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let Some(path) = key.strip_prefix(self.registry.0.as_bytes()) else {
            return false;
        };
        let mut segments = path.split(|byte| *byte == b'/');
        let first = segments.next().unwrap_or_default();
        if first == b"services" || first.contains(&b'.') {
            segments.next();
        }
        let is_inside = segments.next() == Some(self.name.as_bytes()) && segments.count() == 1;
        is_inside || self.key == key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_belongs_to_at_most_one_namespace() {
        let keys = [
            ("namespaces/shop", "shop"),
            ("namespaces/shop2", "shop2"),
            ("namespaces/secrets", "secrets"),
            ("pods/shop/web-0", "shop"),
            ("pods/shop2/shop", "shop2"),
            ("secrets/shop/db", "shop"),
            ("secrets/secrets/shop", "secrets"),
            ("controllers/shop/web", "shop"),
            ("ingress/shop/example.com", "shop"),
            ("rolebindings/shop/system:image-pullers", "shop"),
            ("events/shop/web.17a3", "shop"),
            ("services/specs/shop/web", "shop"),
            ("services/endpoints/shop/web", "shop"),
            ("services/specs/specs/shop", "specs"),
            ("pods/endpoints/shop", "endpoints"),
            ("example.com/widgets/shop/blue", "shop"),
            ("example.com/secrets/shop/db", "shop"),
            ("example.com/widgets/widgets/shop", "widgets"),
            ("example.com/widgets/shop", ""),
            ("example.com/namespaces/shop", ""),
            ("apiextensions.k8s.io/customresourcedefinitions/a.b.c", ""),
            ("apiregistration.k8s.io/apiservices/v1.apps", ""),
            ("minions/shop", ""),
            ("persistentvolumes/shop", ""),
            ("clusterroles/shop", ""),
            ("ranges/servicenodeports", ""),
            ("masterleases/10.0.0.1", ""),
            ("health", ""),
        ];
        // Try every segment of every key as the name of a namespace.
        let registry = Registry::new("/registry");
        let names = keys.map(|entry| entry.0).join("/");
        for namespace in names
            .split('/')
            .flat_map(|segment| Namespace::new(&registry, segment))
        {
            for (path, owner) in keys {
                let is_in_namespace =
                    |root| namespace.contains(format!("{root}/{path}").as_bytes());
                let name = &namespace.name;
                assert_eq!(
                    is_in_namespace("/registry"),
                    name == owner,
                    "{path} in {name}"
                );
                assert!(!is_in_namespace("/registry2") && !is_in_namespace("/other/registry"));
            }
        }
    }

    #[test]
    fn the_prefix_is_normalized() {
        for (input, expected) in [
            ("/registry", "/registry/"),
            ("kubernetes.io/", "/kubernetes.io/"),
            ("//a/./b//", "/a/b/"),
            ("", "/"),
        ] {
            assert_eq!(Registry::new(input).0, expected);
        }
        let namespace = Namespace::new(&Registry::new("kubernetes.io"), "shop").unwrap();
        assert!(namespace.contains(b"/kubernetes.io/pods/shop/web"));
    }
}
