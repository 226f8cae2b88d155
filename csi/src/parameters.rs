//! Parses and validates StorageClass parameters.

use std::collections::HashMap;
use std::time::Duration;

use curve_types::{LimitsChange, MOVE_ON_DRAIN, StripeUnit};

use crate::attachments::DeviceOptions;
use crate::error::CsiError;
use crate::handle::ClusterName;
use crate::limits;

/// Key in the StorageClass parameters and the volume context.
pub const CLUSTER: &str = "cluster";
/// Key of the pool parameter.
pub const POOL: &str = "pool";
/// The provisioner adds this parameter.
pub const CLAIM_NAMESPACE: &str = "csi.storage.k8s.io/pvc/namespace";
/// Its name, from the same source.
pub const CLAIM_NAME: &str = "csi.storage.k8s.io/pvc/name";
/// Key in the StorageClass parameters and the volume context.
pub const IO_DEADLINE: &str = "ioDeadline";
/// Key in the StorageClass parameters and the volume context.
pub const WRITE_CACHE: &str = "writeCache";
/// Key in the StorageClass parameters of both drivers.
pub const ENCRYPTED: &str = "encrypted";
const STRIPE_UNIT: &str = "stripeUnit";
/// The pool that the operator creates for a cluster without any CurvePool.
const POOL_DEFAULT: &str = "default";
/// Prefix of the parameters that Kubernetes adds.
const KUBERNETES_PREFIX: &str = "csi.storage.k8s.io/";
/// Prefix of the keys that the provisioner adds to the volume context.
const PROVISIONER_PREFIX: &str = "storage.kubernetes.io/";

/// Validated StorageClass parameters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parameters {
    pub cluster: ClusterName,
    pub pool: String,
    pub limits: LimitsChange,
    pub stripe_unit: StripeUnit,
    pub encrypted: bool,
    pub moves_on_drain: bool,
}

/// Validated parameters of a VolumeAttributesClass for block volumes.
pub struct Attributes {
    pub pool: Option<String>,
    pub limits: LimitsChange,
}

impl Attributes {
    pub fn parse(map: &HashMap<String, String>) -> Result<Self, CsiError> {
        let pool = map.get(POOL).map(|pool| pool.trim().to_owned());
        if pool.as_deref() == Some("") {
            return Err(CsiError::invalid(
                "mutable_parameters",
                "pool is empty: name one or leave it out",
            ));
        }
        Ok(Self { pool, limits: limits::parse_mutable(map, &[POOL])? })
    }
}

impl Parameters {
    /// Refuses an unknown key, since it is most likely a misspelt known one. `None` only if the
    /// map names no cluster.
    pub fn parse(map: &HashMap<String, String>) -> Result<Option<Self>, CsiError> {
        let is_known = |key: &str| {
            [CLUSTER, POOL, STRIPE_UNIT, IO_DEADLINE, WRITE_CACHE, ENCRYPTED, MOVE_ON_DRAIN]
                .contains(&key)
                || limits::is_limit(key)
        };
        if let Some(unknown) = unknown_keys(map, is_known) {
            let reason = format!(
                "unknown parameter {unknown}; valid parameters: {CLUSTER} (NAMESPACE/NAME of the \
                 CurveCluster), {POOL} (default {POOL_DEFAULT}), {STRIPE_UNIT}, {IO_DEADLINE}, \
                 {WRITE_CACHE}, {ENCRYPTED}, {MOVE_ON_DRAIN}, {} and {KUBERNETES_PREFIX}*",
                limits::known()
            );
            return Err(CsiError::invalid("parameters", reason));
        }
        let limits = limits::parse("parameters", map)?;
        let stripe_unit = map
            .get(STRIPE_UNIT)
            .map_or(Ok(StripeUnit::default()), |text| text.parse())
            .map_err(|error| CsiError::invalid("parameters", format!("{STRIPE_UNIT}: {error}")))?;
        parse_device_options("parameters", map)?;
        let encrypted = parse_encrypted(map)?;
        let moves_on_drain = parse_flag("parameters", map, MOVE_ON_DRAIN)?;
        let Some(cluster) = map.get(CLUSTER) else { return Ok(None) };
        let cluster = parse_cluster("parameters", cluster)?;
        let pool = map.get(POOL).map_or(POOL_DEFAULT, String::as_str);
        if pool.is_empty() {
            return Err(CsiError::invalid("parameters", "pool is empty: name one or leave it out"));
        }
        Ok(Some(Self {
            cluster,
            pool: pool.to_owned(),
            limits,
            stripe_unit,
            encrypted,
            moves_on_drain,
        }))
    }

    /// As `parse`, where a cluster must be named.
    pub fn require(map: &HashMap<String, String>) -> Result<Self, CsiError> {
        Self::parse(map)?.ok_or_else(|| {
            CsiError::invalid("parameters", "cluster is missing: NAMESPACE/NAME of a CurveCluster")
        })
    }
}

/// Parameters of a VolumeSnapshotClass or VolumeGroupSnapshotClass: this driver has none.
/// `deletionPolicy` is ignored: Kubernetes' storage suite repeats that field of a class among them.
pub fn check_snapshot_parameters(map: &HashMap<String, String>) -> Result<(), CsiError> {
    match unknown_keys(map, |key| key == "deletionPolicy") {
        None => Ok(()),
        Some(unknown) => {
            let reason =
                format!("unknown parameter {unknown}; only {KUBERNETES_PREFIX}* is accepted");
            Err(CsiError::invalid("parameters", reason))
        }
    }
}

/// The keys that are neither known nor Kubernetes' own, in order.
pub fn unknown_keys(
    map: &HashMap<String, String>,
    is_known: impl Fn(&str) -> bool,
) -> Option<String> {
    let is_added =
        |key: &str| [KUBERNETES_PREFIX, PROVISIONER_PREFIX].iter().any(|own| key.starts_with(own));
    let unknown = |key: &&str| !is_known(key) && !is_added(key);
    let mut unknown: Vec<&str> = map.keys().map(String::as_str).filter(unknown).collect();
    unknown.sort_unstable();
    (!unknown.is_empty()).then(|| unknown.join(", "))
}

/// Whether the parameters ask for encryption.
pub fn parse_encrypted(map: &HashMap<String, String>) -> Result<bool, CsiError> {
    parse_flag("parameters", map, ENCRYPTED)
}

fn parse_flag(
    field: &'static str,
    map: &HashMap<String, String>,
    key: &str,
) -> Result<bool, CsiError> {
    let Some(text) = map.get(key) else { return Ok(false) };
    text.trim().to_ascii_lowercase().parse().map_err(|_| {
        CsiError::invalid(field, format!("{key} is {text:?}: expected \"true\" or \"false\""))
    })
}

pub fn parse_device_options(
    field: &'static str,
    map: &HashMap<String, String>,
) -> Result<DeviceOptions, CsiError> {
    let io_deadline = parse_io_deadline(field, map)?;
    Ok(DeviceOptions { io_deadline, write_cache: parse_flag(field, map, WRITE_CACHE)? })
}

/// The time after which waiting IO fails, if the map sets one.
fn parse_io_deadline(
    field: &'static str,
    map: &HashMap<String, String>,
) -> Result<Option<Duration>, CsiError> {
    let parse = |text: &String| {
        curve_types::parse_io_deadline(text).map_err(|error| {
            CsiError::invalid(field, format!("{IO_DEADLINE} is {text:?}: {error}"))
        })
    };
    map.get(IO_DEADLINE).map(parse).transpose()
}

/// Reads the cluster's name from a map that carries it.
pub fn parse_cluster(field: &'static str, text: &str) -> Result<ClusterName, CsiError> {
    text.parse().map_err(|error| CsiError::invalid(field, format!("cluster {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn known_parameters_are_read() {
        let given = map(&[("cluster", "curve/demo"), ("csi.storage.k8s.io/pvc/name", "data")]);
        let read = Parameters::require(&given).expect("known");
        assert_eq!(
            (read.cluster.to_string().as_str(), read.pool.as_str()),
            ("curve/demo", "default")
        );
        let given = map(&[("cluster", "curve/demo"), ("pool", "fast")]);
        assert_eq!(Parameters::require(&given).expect("known").pool, "fast");
    }

    #[test]
    fn encrypted_is_true_or_false() {
        let read =
            |text| Parameters::require(&map(&[("cluster", "curve/demo"), ("encrypted", text)]));
        let accepted = ["true", " True", "false"].map(|text| read(text).expect(text).encrypted);
        assert_eq!(accepted, [true, true, false]);
        let error = read("luks").expect_err("refused").to_string();
        assert!(error.contains("encrypted is \"luks\": expected \"true\""), "{error}");
    }

    /// Every key of release 0.1.0 for block volumes. Add keys in another test.
    #[test]
    fn released_parameters_keep_their_meaning() {
        let given = map(&[
            ("cluster", "curve/demo"),
            ("pool", "fast"),
            ("stripeUnit", "128Ki"),
            ("iops", "1"),
            ("readIops", "2"),
            ("writeIops", "3"),
            ("bytesPerSecond", "4Mi"),
            ("readBytesPerSecond", "5Mi"),
            ("writeBytesPerSecond", "6Mi"),
            ("burstSeconds", "7"),
        ]);
        let read = Parameters::require(&given).expect("released keys");
        assert_eq!((&*read.cluster.to_string(), &*read.pool), ("curve/demo", "fast"));
        assert_eq!(read.stripe_unit, "131072".parse().expect("a stripe unit"));
        let limits = LimitsChange {
            iops: Some(1),
            read_iops: Some(2),
            write_iops: Some(3),
            bytes_per_second: Some(4 << 20),
            read_bytes_per_second: Some(5 << 20),
            write_bytes_per_second: Some(6 << 20),
            burst_seconds: Some(7),
        };
        assert_eq!(read.limits, limits);
    }

    #[test]
    fn the_write_cache_is_off_unless_it_is_asked_for() {
        let read = |pairs| parse_device_options("parameters", &map(pairs)).map(|it| it.write_cache);
        assert!(!read(&[]).expect("valid") && read(&[("writeCache", "True")]).expect("valid"));
        let error = read(&[("writeCache", "on")]).expect_err("invalid").to_string();
        assert!(error.contains("writeCache is \"on\""), "{error}");
    }

    #[test]
    fn an_io_deadline_needs_a_unit() {
        let given = |text| map(&[("cluster", "curve/demo"), ("ioDeadline", text)]);
        Parameters::require(&given("10m")).expect("known");
        let read = parse_io_deadline("parameters", &given("10m")).expect("valid");
        assert_eq!(read, Some(Duration::from_secs(600)));
        let error = Parameters::require(&given("10")).expect_err("no unit").to_string();
        assert!(error.contains("ioDeadline is \"10\""), "{error}");
    }

    #[test]
    fn an_unknown_parameter_is_refused_with_the_list_of_known_ones() {
        let given = map(&[("cluster", "curve/demo"), ("replcas", "3")]);
        let text = Parameters::require(&given).expect_err("unknown").to_string();
        for word in ["replcas", "cluster", "pool", "csi.storage.k8s.io/"] {
            assert!(text.contains(word), "{text}");
        }
    }

    #[test]
    fn a_snapshot_class_has_no_parameters_but_those_of_kubernetes() {
        let given =
            map(&[("csi.storage.k8s.io/volumesnapshot/name", "s"), ("deletionPolicy", "Delete")]);
        check_snapshot_parameters(&given).expect("Kubernetes' own");
        let error = check_snapshot_parameters(&map(&[("pool", "fast")])).expect_err("unknown");
        assert!(error.to_string().contains("unknown parameter pool"), "{error}");
    }

    #[test]
    fn a_missing_or_malformed_cluster_is_named() {
        assert!(Parameters::require(&map(&[])).expect_err("none").to_string().contains("cluster"));
        let error = Parameters::require(&map(&[("cluster", "demo")])).expect_err("malformed");
        assert!(error.to_string().contains("\"demo\""), "{error}");
    }
}
