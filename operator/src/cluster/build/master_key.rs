//! Gives the MDS pods their master key, or their access to Vault.
//!
//! The Secrets are optional, so that an MDS starts without them, serves the attached volumes and
//! reports what is missing. Settings are variables, which an older image would ignore.

use curve_wire::pki::{CA_FILE, MASTER_KEY_FILE};
use serde_json::{Value, json};

use crate::crd::{MasterKey, Vault, VaultKubernetesLogin};

const DIR: &str = "/etc/curve";
/// Not the API server's audience, so that Vault cannot use the token there.
const AUDIENCE_DEFAULT: &str = "vault";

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
        access.mount(
            "master-key",
            secret_name.as_deref().map(secret),
            MASTER_KEY_FILE,
            "CURVE_MASTER_KEY_FILE",
        );
        if let Some(vault) = vault {
            let Vault { address, token_secret, kubernetes, key, mount, namespace, ca_secret } =
                vault;
            access.set("CURVE_VAULT_ADDRESS", Some(address));
            access.set("CURVE_VAULT_KEY", key.as_ref());
            access.set("CURVE_VAULT_MOUNT", mount.as_ref());
            access.set("CURVE_VAULT_NAMESPACE", namespace.as_ref());
            let token = match kubernetes {
                Some(login) => Some(access.log_in(login)),
                None => token_secret.as_deref().map(secret),
            };
            access.mount("vault-token", token, "token", "CURVE_VAULT_TOKEN_FILE");
            access.mount(
                "vault-ca",
                ca_secret.as_deref().map(secret),
                CA_FILE,
                "CURVE_VAULT_CA_FILE",
            );
        }
        access
    }

    fn set(&mut self, variable: &str, value: Option<&String>) {
        // Kubernetes would expand `$(NAME)`.
        self.env.extend(value.map(|it| json!({"name": variable, "value": it.replace('$', "$$")})));
    }

    /// Returns the source of a volume with the ServiceAccount's token, which kubelet renews.
    fn log_in(
        &mut self,
        VaultKubernetesLogin { role, mount, audience }: &VaultKubernetesLogin,
    ) -> Value {
        self.set("CURVE_VAULT_ROLE", Some(role));
        self.set("CURVE_VAULT_AUTH_MOUNT", mount.as_ref());
        let audience = audience.as_deref().unwrap_or(AUDIENCE_DEFAULT);
        let token = json!({"path": "token", "audience": audience, "expirationSeconds": 3600});
        json!({"projected": {"defaultMode": 0o400, "sources": [{"serviceAccountToken": token}]}})
    }

    /// Mounts a volume, and names one of its files in a variable.
    fn mount(&mut self, name: &str, source: Option<Value>, file: &str, variable: &str) {
        let Some(mut volume) = source else { return };
        volume["name"] = name.into();
        self.volumes.push(volume);
        self.mounts
            .push(json!({"name": name, "mountPath": format!("{DIR}/{name}"), "readOnly": true}));
        self.set(variable, Some(&format!("{DIR}/{name}/{file}")));
    }
}

fn secret(name: &str) -> Value {
    json!({"secret": {"secretName": name, "defaultMode": 0o400, "optional": true}})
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

    #[test]
    fn a_kubernetes_login_gets_a_projected_token_for_vault() {
        let vault = json!({"address": "https://vault", "kubernetes": {"role": "curve"}});
        let spec = serde_json::from_value(json!({"vault": vault})).expect("valid");
        let KeyAccess { env, mounts, volumes } = KeyAccess::of(Some(&spec));
        let token = &volumes[0]["projected"]["sources"][0]["serviceAccountToken"];
        assert_eq!((&token["audience"], &token["path"]), (&json!("vault"), &json!("token")));
        assert_eq!(volumes[0]["name"], mounts[0]["name"]);
        let file = format!("{}/token", mounts[0]["mountPath"].as_str().expect("a path"));
        assert_eq!(env[1], json!({"name": "CURVE_VAULT_ROLE", "value": "curve"}));
        assert_eq!(env[2], json!({"name": "CURVE_VAULT_TOKEN_FILE", "value": file}));
    }
}
