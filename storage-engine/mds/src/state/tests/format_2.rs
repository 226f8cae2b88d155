//! A stored state of format 2, with a tenant and a data policy.

use super::*;

/// From a playground. Never regenerate it.
const FIXTURE: &[u8] = include_bytes!("../../../fixtures/state-2.bin");

#[test]
fn tenants_and_policies_of_format_2_open_whole() {
    let state = State::decode(FIXTURE).unwrap();
    assert_eq!(state.encode(), FIXTURE);
    let tenant = &state.tenants[state.tenants.of_namespace("lab")];
    assert_eq!((tenant.quota.unwrap().bytes, tenant.limits.unwrap().iops), (Some(GIB), 500));
    let policy = state.volumes.owned_by("team").find_map(|(_, it)| it.policy().cloned()).unwrap();
    assert_eq!(policy.cache.unwrap().size, 64 << 20);
    assert_eq!(policy.trash.unwrap().retention_secs, 3600);
    let rule = &policy.lifecycle.unwrap().rules[0];
    assert_eq!((&*rule.path, rule.after_secs, rule.action()), ("/logs", 60, "move"));
    assert!(policy.warmups[0].pin);
}
