//! Master keys and cluster keys are rotated, lost and unavailable while encrypted data is in use.

use std::fs::File;
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Frozen, Playground, Running};
use curve_e2e::s3_server::{self, KEYS, S3Server};
use curve_e2e::token_review::TokenReview;
use nix::unistd::Pid;
use tokio::runtime::Runtime;
use xtask::conda;
use xtask::paths::Paths;

const S3_ADDRESS: &str = "127.0.0.1:19330";
const VAULT_ADDRESS: &str = "127.0.0.1:19331";

/// `reports FILTER` is `holds` for `curve keys`, which fails while there are problems. `rotate KIND`
/// puts a new key first, and `retire KIND` removes all others.
const FUNCTIONS: &str = r#"
    tls=playground/tls
    reports() { $CURVE keys -o json | jq -en "input | $1" >/dev/null; }
    rotate() { (head -c 32 /dev/urandom | base64; cat $tls/$1.key) >new; mv new $tls/$1.key; }
    retire() { sed -i '2,$d' $tls/$1.key; }
    attach() { timeout $DEADLINE $CURVE volume export idle --nbd unix:$PWD/socket; }
    writes() { head -c 100K /dev/urandom >expected; dd if=expected of=mnt/file conv=fsync; cmp expected mnt/file; }
"#;

const CREATE: &str = r#"
    $CURVE volume create data --size 32Mi --encrypted; $CURVE volume create idle --size 4Mi --encrypted
    $CURVE fs create shared --encrypted $S3; $CURVE fs create pooled --encrypted
    $CURVE volume backup idle $S3; $CURVE volume snapshot create idle@fixed
    $CURVE volume backup fixed=idle@fixed $S3; $CURVE volume backup orphan=idle@fixed $S3
    $CURVE volume create gone --size 4Mi --encrypted; $CURVE volume snapshot create gone@last
    $CURVE volume backup gone@last $S3; $CURVE volume snapshot delete gone@last; $CURVE volume delete gone
"#;

const MASTER_KEYS: &str = r#"
    old=$($CURVE volume show data -o json | jq .master_key); cp $tls/master.key first
    rotate master; soon reports ".master_key != $old and any(.master_keys[]; .name == $old and .volumes == 0)"
    $CURVE volume backup idle $S3; $CURVE volume backup fixed=idle@fixed $S3
    retire master; mv $tls/master.key second
    refused 'no master key' $CURVE volume create new --size 4Mi --encrypted
    echo hunter2 >$tls/master.key; refused 'on line 1' attach
    cp first $tls/master.key; refused 'is missing from' attach
    soon holds '.health == "warn" and any(.messages[]; test("cannot be attached.*is missing from"))' status
    mkdir other; refused 'is missing from' $CURVE fs mount pooled other --background --log-file mount.log
    refused 'is missing from' $CURVE keys; writes
    mv second $tls/master.key
    # These backups were made under the key that is gone.
    $CURVE backup verify idle@$($CURVE backup list idle $S3 -o json | jq -r '.[0].name') $S3
    $CURVE backup verify fixed $S3; $CURVE backup verify orphan $S3
    $CURVE volume restore gone $S3
    $CURVE volume create plain --size 4Mi; refused 'set --decrypt' $CURVE volume restore idle --name plain --overwrite $S3
    $CURVE volume restore idle --name plain --overwrite --decrypt $S3
    for _ in 1 2; do sleep 1; $CURVE volume backup orphan=plain --keep 1 $S3; done
    test $(find buckets/data/orphan/_data -name index | wc -l) = 2
"#;

const CLUSTER_KEYS: &str = r#"
    old=$($CURVE keys -o json | jq .cluster_key)
    rotate cluster; soon reports ".cluster_key != $old and .problems == []"; retire cluster; writes
"#;

/// Every process has to connect again, with the new keys alone.
const AFTER_RESTARTS: &str = r#"
    writes; soon holds '.health == "ok"' status; $CURVE fs check shared
    if grep -rF -f first -f $tls/master.key -f $tls/cluster.key -e hunter2 playground/log *.log; then false; fi
"#;

const START_VAULT: &str = r#"
    export VAULT_ADDR=http://$VAULT_ADDRESS VAULT_TOKEN=root
    soon $VAULT secrets enable transit; $VAULT write -f transit/keys/curve
    echo 'path "transit/encrypt/curve" { capabilities = ["update"] }
          path "transit/decrypt/curve" { capabilities = ["update"] }' | $VAULT policy write curve -
    $VAULT token create -policy=curve -orphan -period=24h -field=token >token
"#;

const VAULT_KEYS: &str = r#"
    export VAULT_ADDR=http://$VAULT_ADDRESS VAULT_TOKEN=root
    soon reports '.master_keys | map(select(.volumes > 0).name) == ["vault:curve:v1"]'; rm $tls/master.key
    $CURVE volume backup archive=idle@fixed $S3
    $VAULT write -f transit/keys/curve/rotate; soon reports '.master_keys | map(.name) == ["vault:curve:v2"]'
    $CURVE volume backup idle $S3; $VAULT write transit/keys/curve/config min_decryption_version=2
    $CURVE backup verify idle@$($CURVE backup list idle $S3 -o json | jq -r '.[0].name') $S3
    $CURVE backup verify gone $S3; $CURVE backup verify archive $S3
    mv token valid; echo wrong >token; refused 'permission denied' $CURVE volume create new --size 4Mi --encrypted
    mv valid token; $CURVE volume create new --size 4Mi --encrypted
"#;

const WITHOUT_VAULT: &str = r#"
    soon refused 'Vault at' $CURVE keys; writes; $CURVE volume create plain --size 4Mi
    refused 'Vault at' attach
"#;

const WITH_VAULT_AGAIN: &str = r#"
    soon $CURVE keys; $CURVE volume backup idle $S3
    if grep -rF -f token playground/log *.log; then false; fi
"#;

/// Each token replaces the last in the file of a running MDS.
const VAULT_TOKENS: &str = r#"
    export VAULT_ADDR=http://$VAULT_ADDRESS VAULT_TOKEN=root
    use() { $VAULT token create -policy=curve "$@" -field=token >new; mv new token; }
    warns() { holds ".health == \"warn\" and any(.messages[]; test(\"$1\"))" status; }
    use; soon warns 'ends with the token that has created it'
    holds '.vault_token_remaining_secs / 86400 | round == 32' keys
    use -orphan -period=1h -explicit-max-ttl=60h; soon warns 'expires within 3d'
    use -orphan -type=batch -ttl=2h; soon refused 'expires within 2h (it is not renewable)' $CURVE keys
    use -orphan -no-default-policy; soon warns 'cannot be renewed'
    $VAULT auth tune -max-lease-ttl=100h token/; use -orphan -ttl=1h; soon warns 'expires within 5d'
    use -orphan -period=15s; soon holds '.health == "ok"' status
    sleep 20; holds '.warnings == [] and .vault_token_remaining_secs == null' keys
"#;

/// Vault goes back to before a rotation, as when it is restored from a snapshot.
const RESTORED_VAULT: &str = r#"
    export VAULT_ADDR=http://$VAULT_ADDRESS VAULT_TOKEN=root
    uses() { reports ".problems == [] and (.master_keys | map(select(.volumes > 0).name) == [\"vault:curve:$1\"])"; }
    $CURVE volume create old --size 4Mi --encrypted
    $VAULT write transit/keys/curve/config exportable=true allow_plaintext_backup=true
    $VAULT read -field=backup transit/backup/curve >snapshot
    $VAULT write -f transit/keys/curve/rotate; soon uses v2
    $CURVE volume create new --size 4Mi --encrypted; $CURVE volume snapshot create new@last
    $CURVE volume backup new@last $S3; $CURVE volume snapshot delete new@last; $CURVE volume delete new
    $VAULT write transit/restore/curve backup=@snapshot force=true; soon uses v1
    $CURVE volume backup old $S3; $CURVE volume restore new $S3
"#;

/// `issue ID` prints a ServiceAccount's token. Vault leaves its signature to the TokenReview API.
const SERVICE_ACCOUNT: &str = r#"
    export VAULT_ADDR=http://$VAULT_ADDRESS VAULT_TOKEN=root
    part() { printf %s "$1" | basenc --base64url -w0 | tr -d =; }
    issue() {
        local account='{"namespace": "curve", "serviceaccount": {"name": "demo-mds", "uid": "1"}}'
        local times="\"nbf\": $(date +%s), \"exp\": $(($(date +%s) + 3600))"
        local claims="\"aud\": [\"vault\"], $times, \"kubernetes.io\": $account"
        echo "$(part '{"alg": "RS256"}').$(part "{$claims, \"jti\": \"$1\"}").$(part signature)"
    }
"#;

const ENABLE_LOGIN: &str = r#"
    $VAULT auth enable kubernetes
    $VAULT write auth/kubernetes/config kubernetes_host=http://$API disable_local_ca_jwt=true
    $VAULT write auth/kubernetes/role/curve bound_service_account_names=demo-mds \
        bound_service_account_namespaces=curve audience=vault token_policies=curve token_ttl=12s
    issue first | tee valid >token
"#;

const KUBERNETES_LOGIN: &str = r#"
    soon $CURVE volume create first --size 4Mi --encrypted
    issue second >valid; soon refused 'auth/kubernetes/login: 403' $CURVE keys
    cp valid token; soon $CURVE keys
    for n in $(seq 15); do $CURVE volume create later-$n --size 4Mi --encrypted; sleep 1; done
    holds '.warnings == [] and .vault_token_remaining_secs == null' keys
    if grep -rF -f token -e hvs. playground/log; then false; fi
"#;

const ALL: [&str; 6] =
    ["mds-0", "mds-1", "mds-2", "chunkserver-0", "chunkserver-1", "metaserver-0"];
const LAYOUT: [&str; 4] = ["--device-size", "256Mi", "--metaservers", "3"];

struct Site {
    directory: Directory,
    server: S3Server,
}

impl Site {
    fn new(name: &str) -> Result<Self> {
        let directory = Directory::create(name)?;
        let server = S3Server::start(&directory.path, S3_ADDRESS, KEYS)?;
        server.make_bucket("data")?;
        Ok(Self { directory, server })
    }

    fn bash(&self, script: &str) -> Result<()> {
        let keys = s3_server::env(KEYS).map(|(name, value)| format!("export {name}='{value}'\n"));
        let (keys, endpoint) = (keys.concat(), self.server.endpoint());
        let script = format!("{keys}S3='--bucket data --endpoint {endpoint}'{FUNCTIONS}{script}");
        self.directory.bash(&script).map(drop)
    }

    /// Also returns the shell variables that name the program and its address.
    fn start_vault(&self) -> Result<(Running, String)> {
        let program = conda::VAULT.install(&Paths::from_env()?)?.join("vault");
        let mut server = Command::new(&program);
        server.args(["server", "-dev", "-dev-no-store-token", "-dev-root-token-id=root"]);
        let log = File::create(self.directory.path.join("vault.txt"))?;
        server.args(["-dev-listen-address", VAULT_ADDRESS]).stdout(log.try_clone()?).stderr(log);
        let vault = Running::start(&mut server)?;
        let variables = format!("VAULT={} VAULT_ADDRESS={VAULT_ADDRESS}", program.display());
        self.bash(&[&variables, START_VAULT].concat())?;
        Ok((vault, variables))
    }

    /// With a role, the file `token` is a ServiceAccount's.
    fn start_with_vault(&self, role: Option<&str>) -> Result<Playground> {
        let address = format!("http://{VAULT_ADDRESS}");
        let token = self.directory.path.join("token").display().to_string();
        let mut env = vec![("CURVE_VAULT_ADDRESS", &*address), ("CURVE_VAULT_TOKEN_FILE", &token)];
        env.extend(role.map(|role| ("CURVE_VAULT_ROLE", role)));
        Playground::start_with(&self.directory, &env, &LAYOUT)
    }

    /// No write to the volume `data` may fail during `work`, and `shared` is mounted at `mnt`.
    fn under_load(&self, playground: &Playground, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let runtime = Runtime::new()?;
        let mount = Mount::new(playground, "shared", self.directory.path.join("mnt"))?;
        let volume = runtime.block_on(open(playground))?;
        let mut load = runtime.block_on(async { Load::start_paced(&volume, Arc::default()) });
        work()?;
        runtime.block_on(async {
            load.progress(20).await?;
            verify(&volume, &*load.finish().await?).await
        })?;
        mount.unmount()
    }
}

#[test]
fn keys_are_rotated_under_load_and_a_wrong_one_stops_only_new_attachments() -> Result<()> {
    let site = Site::new("keys")?;
    let playground = Playground::start(&site.directory, &LAYOUT)?;
    site.bash(CREATE)?;
    site.under_load(&playground, || {
        site.bash(MASTER_KEYS)?;
        site.bash(CLUSTER_KEYS)?;
        playground.kill_children(&ALL)?;
        site.bash(AFTER_RESTARTS)
    })?;
    playground.stop()
}

#[test]
#[ignore = "long: needs Vault"]
fn keys_move_to_vault_whose_outage_stops_only_new_attachments() -> Result<()> {
    let site = Site::new("vault")?;
    let (vault, variables) = site.start_vault()?;
    let playground = Playground::start(&site.directory, &LAYOUT)?;
    site.bash(CREATE)?;
    playground.stop()?;
    let playground = site.start_with_vault(None)?;
    site.under_load(&playground, || {
        site.bash(&[&variables, VAULT_KEYS].concat())?;
        let frozen = Frozen::new(Pid::from_raw(vault.pid()))?;
        playground.kill_children(&ALL)?;
        site.bash(WITHOUT_VAULT)?;
        drop(frozen);
        site.bash(WITH_VAULT_AGAIN)
    })?;
    playground.stop()
}

#[test]
#[ignore = "long: needs Vault"]
fn a_vault_token_that_can_end_is_reported_and_a_restored_vault_opens_all_keys() -> Result<()> {
    let site = Site::new("vault-tokens")?;
    let (_vault, variables) = site.start_vault()?;
    let playground = site.start_with_vault(None)?;
    site.bash(&[&variables, RESTORED_VAULT].concat())?;
    site.bash(&[&variables, VAULT_TOKENS].concat())?;
    playground.stop()
}

#[test]
#[ignore = "long: needs Vault"]
fn the_mds_logs_in_to_vault_with_the_current_token_of_its_service_account() -> Result<()> {
    let site = Site::new("vault-login")?;
    let (_vault, variables) = site.start_vault()?;
    let api = TokenReview::start(&site.directory.path.join("valid"))?;
    let prelude = format!("API={} {variables}{SERVICE_ACCOUNT}", api.address);
    site.bash(&[&prelude, ENABLE_LOGIN].concat())?;
    let playground = site.start_with_vault(Some("curve"))?;
    site.bash(&[&prelude, KUBERNETES_LOGIN].concat())?;
    playground.stop()
}
