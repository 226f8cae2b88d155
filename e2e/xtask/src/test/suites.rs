//! The sets of tests that run as one stage. `.config/nextest.toml` orders the tests within each.

/// Selects the test binaries of `e2e` on a cargo command line.
pub const E2E_TARGETS: &[&str] =
    &["--test", "playground", "--test", "cluster", "--test", "upgrade", "--test", "install"];

#[derive(Debug)]
pub struct Suite {
    pub name: &'static str,
    /// A nextest filter expression.
    pub filter: &'static str,
    /// Tests that run at once; one per processor if `None`.
    pub threads: Option<usize>,
    /// Set with `--long`, unless the caller's environment has a value already.
    pub long_env: &'static [(&'static str, &'static str)],
}

pub const UNIT: Suite = Suite {
    name: "unit and integration",
    filter: "not (package(curve-e2e) and kind(test))",
    // Some unit tests wait for disks or timers, so run more of them than there are processors.
    threads: Some(4),
    long_env: &[("CURVE_STORE_SEEDS", "2000")],
};

/// The property tests of the MDS schedulers again, with many more cases.
pub const RANDOM_CLUSTERS: Suite = Suite {
    name: "random clusters",
    filter: "package(curve-mds) and test(plan::)",
    threads: None,
    long_env: &[("PROPTEST_CASES", "300")],
};

pub const PLAYGROUND: Suite = Suite {
    name: "playground",
    filter: "binary_id(curve-e2e::playground)",
    // More would save no time on two processors, and each needs up to 7 GB of disk.
    threads: Some(5),
    long_env: &[
        ("CURVE_FAILOVER_ROUNDS", "20"),
        ("CURVE_FILES", "2000000"),
        ("CURVE_KILL_ROUNDS", "200"),
    ],
};

/// Part of [`PLAYGROUND`].
pub const CSI_SANITY: Suite = Suite {
    name: "csi-sanity",
    filter: "binary_id(curve-e2e::playground) and test(csi_sanity::)",
    threads: None,
    long_env: &[],
};

pub const CLUSTER: Suite = Suite {
    name: "cluster",
    filter: "binary_id(curve-e2e::cluster) and not test(/^soak::/)",
    // More would starve the cluster of two processors.
    threads: Some(4),
    long_env: &[],
};

pub const SOAK: Suite = Suite {
    name: "soak",
    filter: "binary_id(curve-e2e::cluster) and test(/^soak::/)",
    threads: Some(1),
    long_env: &[("CURVE_SOAK_MINUTES", "30")],
};

pub const UPGRADE: Suite = Suite {
    name: "upgrade",
    filter: "binary_id(curve-e2e::upgrade)",
    threads: Some(1),
    long_env: &[],
};

pub const INSTALL: Suite = Suite {
    name: "install",
    filter: "binary_id(curve-e2e::install)",
    threads: Some(1),
    long_env: &[],
};
