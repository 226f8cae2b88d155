//! The security stage of a login: CHAP (RFC 1994; RFC 7143, section 12.1.3), or nothing. Pure.

use curve_types::ChapSecrets;
use md5::Md5;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::text::{Keys, hex, parse_binary, parse_number, put};

const MD5: u32 = 5;
const SHA_256: u32 = 7;
/// Constant, because each challenge is used once.
const IDENTIFIER: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    AwaitMethod,
    AwaitAlgorithm,
    AwaitResponse { algorithm: u32 },
    Authenticated,
}

pub struct Chap {
    secrets: Option<ChapSecrets>,
    random: [u8; 32],
    state: State,
}

impl Chap {
    /// Without `secrets`, every initiator counts as authenticated.
    pub fn new(secrets: Option<ChapSecrets>, random: [u8; 32]) -> Self {
        Self { secrets, random, state: State::AwaitMethod }
    }

    pub fn is_authenticated(&self) -> bool {
        self.secrets.is_none() || self.state == State::Authenticated
    }

    /// Takes the security keys of one request and answers them.
    pub fn on_keys(&mut self, keys: &mut Keys<'_>, out: &mut Vec<u8>) -> Result<(), &'static str> {
        if self.state == State::AwaitMethod
            && let Some(offer) = keys.take("AuthMethod")
        {
            let (method, refusal) = match self.secrets {
                Some(_) => ("CHAP", "the initiator does not offer CHAP"),
                None => ("None", "the initiator requires authentication, which is turned off"),
            };
            put(out, "AuthMethod", offer.split(',').find(|one| *one == method).ok_or(refusal)?);
            self.state = State::AwaitAlgorithm;
        }
        let Some(secrets) = &self.secrets else { return Ok(()) };
        if self.state == State::AwaitAlgorithm
            && let Some(offer) = keys.take("CHAP_A")
        {
            let mut offered = offer.split(',').filter_map(parse_number);
            let algorithm = offered.find(|number| [MD5, SHA_256].contains(number));
            let algorithm = algorithm.ok_or("the initiator offers neither MD5 nor SHA-256")?;
            put(out, "CHAP_A", algorithm);
            put(out, "CHAP_I", IDENTIFIER);
            put(out, "CHAP_C", hex(self.challenge(algorithm)));
            self.state = State::AwaitResponse { algorithm };
        } else if let State::AwaitResponse { algorithm } = self.state {
            self.verify(secrets, algorithm, keys, out)?;
            self.state = State::Authenticated;
        }
        Ok(())
    }

    /// As long as the algorithm's digest.
    fn challenge(&self, algorithm: u32) -> &[u8] {
        if algorithm == MD5 { &self.random[..16] } else { &self.random }
    }

    /// Checks the initiator's response, and only then answers its own challenge.
    fn verify(
        &self,
        secrets: &ChapSecrets,
        algorithm: u32,
        keys: &mut Keys<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        let own = self.challenge(algorithm);
        let expected = response(algorithm, IDENTIFIER, &secrets.initiator.password, own);
        let found = keys.take("CHAP_R").and_then(parse_binary).unwrap_or_default();
        if !bool::from(found.ct_eq(&expected))
            || keys.take("CHAP_N") != Some(&secrets.initiator.name)
        {
            return Err("wrong CHAP user name or password");
        }
        let Some(challenge) = keys.take("CHAP_C") else { return Ok(()) };
        let target = secrets.target.as_ref().ok_or("mutual CHAP is not configured")?;
        let identifier = keys.take("CHAP_I").and_then(|text| parse_number(text)?.try_into().ok());
        let challenge =
            parse_binary(challenge).filter(|theirs| !theirs.is_empty() && theirs != own);
        let (identifier, challenge) = identifier
            .zip(challenge)
            .ok_or("the initiator's challenge is malformed or reflected")?;
        put(out, "CHAP_N", &target.name);
        put(out, "CHAP_R", hex(&response(algorithm, identifier, &target.password, &challenge)));
        Ok(())
    }
}

fn response(algorithm: u32, identifier: u8, password: &str, challenge: &[u8]) -> Vec<u8> {
    let input = [&[identifier], password.as_bytes(), challenge].concat();
    if algorithm == MD5 { Md5::digest(input).to_vec() } else { Sha256::digest(input).to_vec() }
}
