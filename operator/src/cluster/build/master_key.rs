//! Gives the MDS pods their master key, or their access to Vault.
//!
//! The Secrets are optional, so that an MDS starts without them, serves the attached volumes and
//! reports what is missing. Settings are variables, which an older image would ignore.

use curve_wire::pki::{CA_FILE, MASTER_KEY_FILE};
use serde_json::{Value, json};

use crate::crd::{MasterKey, Vault};

const DIR: &str = "/etc/curve";

/// Additions to an MDS pod.
#[derive(Default)]
pub struct KeyAccess {
    pub env: Vec<Value>,
    pub mounts: Vec<Value>,
    pub volumes: Vec<Value>,
}

impl KeyAccess {
    pub fn of(master_key: Option<&MasterKey>) -> Self {
        let mut access = Self::default();
        let Some(MasterKey { secret_name, vault }) = master_key else { return access };
        access.mount("master-key", secret_name.as_ref(), MASTER_KEY_FILE, "CURVE_MASTER_KEY_FILE");
        if let Some(Vault { address, token_secret, key, mount, namespace, ca_secret }) = vault {
            access.set("CURVE_VAULT_ADDRESS", Some(address));
            access.set("CURVE_VAULT_KEY", key.as_ref());
            access.set("CURVE_VAULT_MOUNT", mount.as_ref());
            access.set("CURVE_VAULT_NAMESPACE", namespace.as_ref());
            access.mount("vault-token", Some(token_secret), "token", "CURVE_VAULT_TOKEN_FILE");
            access.mount("vault-ca", ca_secret.as_ref(), CA_FILE, "CURVE_VAULT_CA_FILE");
        }
        access
    }

    fn set(&mut self, variable: &str, value: Option<&String>) {
        // Kubernetes would expand `$(NAME)`.
        self.env.extend(value.map(|it| json!({"name": variable, "value": it.replace('$', "$$")})));
    }

    /// Mounts a Secret, and names one of its files in a variable.
    fn mount(&mut self, name: &str, secret: Option<&String>, file: &str, variable: &str) {
        let Some(secret) = secret else { return };
        let source = json!({"secretName": secret, "defaultMode": 0o400, "optional": true});
        self.volumes.push(json!({"name": name, "secret": source}));
        self.mounts
            .push(json!({"name": name, "mountPath": format!("{DIR}/{name}"), "readOnly": true}));
        self.set(variable, Some(&format!("{DIR}/{name}/{file}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_secret_is_mounted_where_its_variable_points() {
        let vault = json!({"address": "https://vault", "tokenSecret": "token", "caSecret": "ca", "key": "k"});
        let spec =
            serde_json::from_value(json!({"secretName": "keys", "vault": vault})).expect("valid");
        let KeyAccess { env, mounts, volumes } = KeyAccess::of(Some(&spec));
        let values =
            |all: &[Value], at: &str| json!(Vec::from_iter(all.iter().map(|it| it.pointer(at))));
        assert_eq!(values(&volumes, "/secret/secretName"), json!(["keys", "token", "ca"]));
        assert_eq!(values(&volumes, "/name"), values(&mounts, "/name"));
        let [key, token, ca] = [0, 1, 2].map(|n| mounts[n]["mountPath"].as_str().expect("a path"));
        let files = [format!("{key}/master.key"), format!("{token}/token"), format!("{ca}/ca.crt")];
        assert_eq!(
            values(&env, "/value"),
            json!([files[0], "https://vault", "k", files[1], files[2]])
        );
    }
}
