use std::time::SystemTime;

use curve_wire::pki::CERT_FILE;

use super::*;
use crate::pki::authority::{LIFETIME_DEFAULT, Lifetimes};
use crate::pki::certificates::{read_authority, tls_data};
use crate::testing::fixtures::nodes;

fn key() -> ClusterKey {
    ClusterKey { namespace: "curve".into(), name: "demo".into() }
}

fn generate() -> Authorities {
    Authorities::generate("demo", Lifetimes::DEFAULT, SystemTime::now()).expect("an authority")
}

fn stored(identity: &Identity) -> Secret {
    Secret { data: Some(tls_data(identity)), ..Secret::default() }
}

#[test]
fn existing_credentials_are_reused_and_missing_ones_are_issued() {
    let authority = generate();
    let mut observed = Observed { nodes: nodes(2), ..Observed::default() };
    let first =
        gather_credentials(&key(), &authority, &observed, LIFETIME_DEFAULT).expect("credentials");
    let mut mds = stored(&first.mds);
    mds.data.as_mut().expect("data").insert(CLUSTER_KEY.into(), bytes(&first.cluster_key));
    observed.secrets.insert("demo-mds-tls".into(), mds);
    observed
        .connections
        .insert("curve-curve-demo-node-node1".into(), stored(&first.agents["node1"].identity));
    let second =
        gather_credentials(&key(), &authority, &observed, LIFETIME_DEFAULT).expect("credentials");
    assert_eq!(second.cluster_key, first.cluster_key);
    assert_eq!(second.mds.cert_pem, first.mds.cert_pem);
    assert_eq!(second.agents["node1"].identity.cert_pem, first.agents["node1"].identity.cert_pem);
    assert_ne!(second.agents["node2"].identity.cert_pem, first.agents["node2"].identity.cert_pem);
}

#[test]
fn a_new_ca_reissues_every_certificate_but_keeps_the_cluster_key() {
    let before = generate();
    let mut observed = Observed::default();
    let first =
        gather_credentials(&key(), &before, &observed, LIFETIME_DEFAULT).expect("credentials");
    let mut mds = stored(&first.mds);
    mds.data.as_mut().expect("data").insert(CLUSTER_KEY.into(), bytes(&first.cluster_key));
    observed.secrets.insert("demo-mds-tls".into(), mds);
    let after = generate();
    let second =
        gather_credentials(&key(), &after, &observed, LIFETIME_DEFAULT).expect("credentials");
    assert_eq!(bytes(&second.mds.ca_pem), after.data()[CERT_FILE]);
    assert_eq!(second.cluster_key, first.cluster_key);
    assert_ne!(second.authority, first.authority);
}

#[test]
fn an_authority_that_cannot_be_read_is_not_replaced() {
    let error = read_authority("demo-ca", &Secret::default()).err().expect("damaged");
    assert!(error.to_string().contains("demo-ca has no readable tls.crt"), "{error}");
}

#[test]
fn a_higher_generation_puts_a_new_cluster_key_before_the_old_ones() {
    let first = generate_cluster_key();
    let mut keys = first.clone();
    rotate(&mut keys, 1);
    assert_eq!(keys, first);
    rotate(&mut keys, 2);
    let second = keys.clone();
    assert!(second.lines().count() == 2 && second.ends_with(&format!("\n{first}")), "{second}");
    [2, 1].into_iter().for_each(|generation| rotate(&mut keys, generation));
    assert_eq!(keys, second);
}
