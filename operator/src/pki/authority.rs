//! A CA that is replaced before it expires, and the certificates that it issues. Pure but for the
//! generation of keys.
//!
//! A certificate is always delivered together with the trusted CAs. So one certificate lifetime
//! after a new CA was added to them, every process with a valid certificate trusts it, and it can
//! start to sign. After another lifetime nothing signed by the old CA is valid, and it is dropped.
//! No step needs an acknowledgement.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use curve_wire::pki::{Authority, CERT_FILE, Identity, KEY_FILE, PkiError, Role, Validity};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use crate::kubernetes::object::short_hash;
use crate::kubernetes::secret::{bytes, text};

pub const LIFETIME_DEFAULT: Duration = Duration::from_secs(365 * 86_400);
pub const AUTHORITY_LIFETIME_DEFAULT: Duration = Duration::from_secs(3650 * 86_400);
/// A rotation starts this many certificate lifetimes before the CA expires, and takes two.
pub const ROTATION_LEAD: u32 = 3;

/// Keys of the Secret, besides those of the signing CA.
const ORIGIN: &str = "origin";
const NEXT_CERT: &str = "next.crt";
const NEXT_KEY: &str = "next.key";
const PREVIOUS_CERT: &str = "previous.crt";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetimes {
    pub certificate: Duration,
    /// `None` accepts an existing CA of any lifetime.
    pub authority: Option<Duration>,
}

impl Lifetimes {
    pub const DEFAULT: Self = Self { certificate: LIFETIME_DEFAULT, authority: None };
}

#[derive(Clone, PartialEq, Eq)]
pub struct Authorities {
    /// Hash of the first CA. Unlike a deleted Secret, a rotation keeps it, and so restarts no pod.
    pub origin: String,
    signer: Authority,
    next: Option<Authority>,
    previous: Option<String>,
}

impl Authorities {
    pub fn generate(name: &str, lifetimes: Lifetimes, now: SystemTime) -> Result<Self, PkiError> {
        let signer = generate(name, lifetimes, now)?;
        Ok(Self { origin: short_hash(signer.cert_pem()), signer, next: None, previous: None })
    }

    /// The error is the key that the Secret lacks.
    pub fn read(secret: &Secret) -> Result<Self, &'static str> {
        let get = |key| text(secret, key).ok_or(key);
        let pair = |cert, key| Ok::<_, &str>(Authority::from_pem(&get(cert)?, &get(key)?));
        let signer = pair(CERT_FILE, KEY_FILE)?;
        let origin = get(ORIGIN).unwrap_or_else(|_| short_hash(signer.cert_pem()));
        let (next, previous) = (pair(NEXT_CERT, NEXT_KEY).ok(), get(PREVIOUS_CERT).ok());
        Ok(Self { origin, signer, next, previous })
    }

    /// Every key of the Secret, with `None` for those that are absent.
    pub fn entries(&self) -> BTreeMap<&'static str, Option<ByteString>> {
        let entries = [
            (CERT_FILE, Some(self.signer.cert_pem())),
            (KEY_FILE, Some(self.signer.key_pem())),
            (ORIGIN, Some(&*self.origin).filter(|own| *own != short_hash(self.signer.cert_pem()))),
            (NEXT_CERT, self.next.as_ref().map(Authority::cert_pem)),
            (NEXT_KEY, self.next.as_ref().map(Authority::key_pem)),
            (PREVIOUS_CERT, self.previous.as_deref()),
        ];
        entries.map(|(key, value)| (key, value.map(bytes))).into()
    }

    pub fn data(&self) -> BTreeMap<String, ByteString> {
        self.entries().into_iter().filter_map(|(key, value)| Some((key.into(), value?))).collect()
    }

    /// Takes the steps of a rotation that are due.
    pub fn advance(
        mut self,
        name: &str,
        lifetimes: Lifetimes,
        now: SystemTime,
    ) -> Result<Self, PkiError> {
        let validity = |authority: &Authority| Validity::of(authority.cert_pem());
        let Some(signer) = validity(&self.signer) else {
            return Ok(self);
        };
        let lifetime = self.limit(lifetimes.certificate);
        if signer.age(now) >= 2 * lifetime {
            self.previous = None;
        }
        let is_due = signer.remaining(now) <= ROTATION_LEAD * lifetime
            || lifetimes.authority.is_some_and(|wanted| signer.lifetime > wanted);
        match self.next.take() {
            Some(next) if validity(&next).is_some_and(|next| next.age(now) >= lifetime) => {
                self.previous = Some(self.signer.cert_pem().to_owned());
                self.signer = next;
            }
            None if is_due => self.next = Some(generate(name, lifetimes, now)?),
            next => self.next = next,
        }
        Ok(self)
    }

    /// A CA that was made for shorter certificates keeps to those, so that it is replaced in time.
    fn limit(&self, lifetime: Duration) -> Duration {
        let own = Validity::of(self.signer.cert_pem());
        own.map_or(lifetime, |own| lifetime.min(own.lifetime / (ROTATION_LEAD + 1)))
    }

    /// `old` if it is still as wanted, else a new identity.
    pub fn keep_or_issue(
        &self,
        old: Option<Identity>,
        subject: (Role, &str),
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<Identity, PkiError> {
        self.keep_or_issue_with_volumes(old, subject, &[], lifetime, now)
    }

    /// As `keep_or_issue`, for a gateway or a restore. `old` must list the same volumes.
    pub fn keep_or_issue_with_volumes(
        &self,
        old: Option<Identity>,
        subject: (Role, &str),
        volumes: &[curve_types::VolumeId],
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<Identity, PkiError> {
        let lifetime = self.limit(lifetime);
        // The signer first, so that every step of a rotation changes the text.
        let trusted = [
            Some(self.signer.cert_pem()),
            self.next.as_ref().map(Authority::cert_pem),
            self.previous.as_deref(),
        ];
        let ca_pem = Vec::from_iter(trusted.into_iter().flatten()).join("\n");
        let is_fresh = |own: Validity| !own.is_due(now) && own.lifetime <= lifetime;
        match old {
            Some(old)
                if old.ca_pem == ca_pem && Validity::of(&old.cert_pem).is_some_and(is_fresh) =>
            {
                Ok(old)
            }
            _ => {
                let validity = Some(Validity { issued: now, lifetime });
                Ok(Identity {
                    ca_pem,
                    ..self.signer.issue_with_volumes(subject, volumes, validity)?
                })
            }
        }
    }
}

/// OpenSSL picks a CA by its name alone, so each gets another.
fn generate(name: &str, lifetimes: Lifetimes, now: SystemTime) -> Result<Authority, PkiError> {
    let serial = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let lifetime = lifetimes.authority.unwrap_or(AUTHORITY_LIFETIME_DEFAULT);
    Authority::generate_for(&format!("{name} {serial}"), Some(Validity { issued: now, lifetime }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::at;

    const LIFETIME: Duration = Duration::from_secs(180);

    #[test]
    fn a_short_lived_ca_is_replaced_in_time_after_the_lifetimes_were_raised() {
        let short = Lifetimes { certificate: LIFETIME, authority: Some(4 * LIFETIME) };
        let long = Lifetimes::DEFAULT;
        let mut all = Authorities::generate("demo", short, at(0).into()).expect("CA");
        for now in (0..800).step_by(20).map(|second| at(second).into()) {
            all = all.advance("demo", long, now).expect("advance");
            assert!(Validity::of(all.signer.cert_pem()).expect("valid").remaining(now) > LIFETIME);
        }
    }

    /// Starts from the CA of version 0.1.0, and skips some rounds as an absent operator would.
    #[test]
    fn any_two_unexpired_certificates_trust_each_other_through_every_rotation() {
        let signer = Authority::generate("demo").expect("CA");
        let origin = short_hash(signer.cert_pem());
        let mut all = Authorities { origin: origin.clone(), signer, next: None, previous: None };
        let unset = Lifetimes { certificate: LIFETIME, authority: None };
        assert!(all.clone().advance("demo", unset, at(0).into()).expect("advance") == all);

        let lifetimes = Lifetimes { authority: Some(4 * LIFETIME), ..unset };
        let mut valid: Vec<(Identity, String)> = Vec::new();
        let mut signers = std::collections::BTreeSet::new();
        for second in (0..2000).step_by(10).filter(|second| second % 470 > 100) {
            let now = at(second).into();
            let data = all.advance("demo", lifetimes, now).expect("advance").data();
            all =
                Authorities::read(&Secret { data: Some(data), ..Secret::default() }).expect("read");
            let left = |pem: &str| Validity::of(pem).expect("a certificate").remaining(now);
            let old = valid.last().map(|(identity, _)| identity.clone());
            let new = all.keep_or_issue(old, (Role::Mds, "*"), LIFETIME, now).expect("issue");
            assert!(left(&new.cert_pem) > LIFETIME * 2 / 3);
            assert!(left(all.signer.cert_pem()) >= left(&new.cert_pem), "at {second}");
            valid.push((new, all.signer.cert_pem().to_owned()));
            valid.retain(|(identity, _)| !left(&identity.cert_pem).is_zero());
            for (_, signer) in &valid {
                assert!(valid.iter().all(|(peer, _)| peer.ca_pem.contains(signer)), "at {second}");
                signers.insert(signer.clone());
            }
        }
        assert!(signers.len() > 5 && all.origin == origin);
    }
}
