//! The records of claims, and the rules of tenants.

use curve_api::proto::Tenant;
use log::update_path::Change;

use super::*;

fn update(path: &str, change: Change) -> Kind {
    let (volume_id, path) = (volume(1).to_wire(), path.to_owned());
    Kind::UpdatePath(log::UpdatePath { volume_id, path, change: Some(change) })
}

fn set_tenant(pools: &[&str], requires_encryption: bool) -> Kind {
    let pools = pools.iter().map(ToString::to_string).collect();
    let tenant =
        Some(Tenant { name: "red".to_owned(), pools, requires_encryption, ..Tenant::default() });
    Kind::SetTenant(log::SetTenant { tenant, adopted_volumes: Vec::new() })
}

fn charge(name: &str, size: u64, is_view: bool) -> Kind {
    Kind::ChargeDirectory(log::ChargeDirectory {
        volume_id: volume(1).to_wire(),
        name: name.to_owned(),
        size,
        is_view,
    })
}

#[test]
fn a_backup_counts_for_the_claims_below_it_and_a_reader_only_for_its_snapshot() {
    let mut state = file_systems::with_file_system();
    for (path, time) in [("/", 3), ("/volumes/a", 5), ("/volumes/a", 4), ("/volumes/ab", 9)] {
        apply(&mut state, update(path, Change::BackedUpUnixMs(time))).unwrap();
    }
    apply(&mut state, update("@view/", Change::Reader("red".to_owned()))).unwrap();
    assert_eq!(
        refusal(&mut state, update("/", Change::Reader("red".to_owned()))).0,
        Reason::Invalid
    );
    let own = &state.volumes[&volume(1)];
    assert_eq!(
        ["/volumes/a", "/volumes/b", "@view/"].map(|path| own.backed_up_unix_ms(path, 2)),
        [5, 3, 0]
    );
    assert_eq!(own.backed_up_unix_ms("/volumes/b", 4), 0, "the claim is newer than the backup");
    assert!(own.is_shared_with("@view/", "red"));
    assert!(
        !own.is_shared_with("@view/", "")
            && !own.is_shared_with("/", "red")
            && !own.is_shared_with("/", "")
    );
    assert_eq!(State::decode(&state.encode()).unwrap(), state);

    apply(&mut state, update("@view/", Change::Forget(log::Empty {}))).unwrap();
    assert!(!state.volumes[&volume(1)].is_shared_with("@view/", "red"));
}

#[test]
fn the_rules_of_a_tenant_hold_for_new_storage_and_a_view_costs_no_bytes() {
    let mut state = file_systems::with_file_system();
    apply(&mut state, Kind::RaiseFeatureLevel(3)).unwrap();
    apply(&mut state, Kind::UpgradeFileSystem(volume(1).to_wire())).unwrap();
    let assign = Kind::Assign(log::Assign {
        volume_id: volume(1).to_wire(),
        tenant: "red".to_owned(),
        live_sessions: Vec::new(),
    });
    let Kind::CreateVolume(block) = create("new", 50, GIB) else { unreachable!() };
    let block = Kind::CreateVolume(log::CreateVolume { tenant: "red".to_owned(), ..block });
    let refused_by_each_rule = |state: &mut State, commands: &[Kind]| {
        for (rule, words) in [
            (set_tenant(&["fast"], false), "expected one of fast"),
            (set_tenant(&[], true), "requires encryption"),
        ] {
            apply(state, rule).unwrap();
            for command in commands {
                let (_, message) = refusal(state, command.clone());
                assert!(message.contains(words), "{command:?}: {message}");
            }
        }
    };
    refused_by_each_rule(&mut state, &[assign.clone(), block.clone()]);
    apply(&mut state, set_tenant(&["fast", "default"], false)).unwrap();
    for command in
        [assign, charge("old", 10, false), charge("view", 500, true), charge("view", 900, false)]
    {
        apply(&mut state, command).unwrap();
    }
    refused_by_each_rule(&mut state, &[charge("new", 1, false)]);
    apply(&mut state, charge("old", 20, false)).expect("an existing claim may grow");
    assert_eq!(
        state.tenants.status("red", &state.volumes).usage.map(|it| (it.bytes, it.volumes)),
        Some((20, 2))
    );
}
