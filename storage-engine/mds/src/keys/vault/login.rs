//! The token for requests to Vault. One from a file is renewed. With the Kubernetes auth method,
//! the file has a ServiceAccount's token, which is exchanged for a new Vault token in good time.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use reqwest::header::HeaderValue;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::KubernetesLogin;
use super::lifetime::{self, TokenReport};
use super::server::{Request, Server, deadline, is_denied, is_transient, read};
use crate::keys::KeyError;

/// Each renewal is a write to Vault's storage.
const RENEWAL_PERIOD: Duration = Duration::from_secs(60);
/// Bounds the time for which a long-lived token hides that logins fail.
const LOGIN_PERIOD_MAX: Duration = Duration::from_secs(3600);
/// A denied request causes a login only if the token is this old. Vault stores every token until it
/// expires, and a wrong policy denies all requests.
const LOGIN_PAUSE: Duration = Duration::from_secs(30);

pub struct Login {
    token_file: PathBuf,
    kubernetes: Option<KubernetesLogin>,
    /// The result of the last login.
    session: Mutex<Option<Session>>,
    /// Held during a login, so that concurrent requests share it.
    logging_in: tokio::sync::Mutex<()>,
    /// The last successful renewal of a token from the file.
    renewal: Mutex<Option<Renewal>>,
}

#[derive(Clone)]
struct Session {
    token: HeaderValue,
    began: Instant,
    /// `None` if the token does not expire.
    lease: Option<Duration>,
}

impl Session {
    fn remaining(&self) -> Option<Duration> {
        Some(self.lease?.saturating_sub(self.began.elapsed()))
    }

    fn is_due(&self) -> bool {
        self.began.elapsed() >= self.lease.map_or(Duration::MAX, |it| it / 2).min(LOGIN_PERIOD_MAX)
    }
}

#[derive(Clone)]
struct Renewal {
    token: HeaderValue,
    began: Instant,
    /// The time until the next renewal: at most a third of the lease.
    period: Duration,
    report: TokenReport,
}

fn header(token: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(token).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl Login {
    pub fn new(token_file: PathBuf, kubernetes: Option<KubernetesLogin>) -> Self {
        let (session, logging_in, renewal) = Default::default();
        Self { token_file, kubernetes, session, logging_in, renewal }
    }

    fn read_file(&self) -> Result<String, KeyError> {
        let bytes = read(&self.token_file)?;
        Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').trim().to_owned())
    }

    fn file_token(&self, server: &Server) -> Result<HeaderValue, KeyError> {
        let malformed = || server.failed("its token file has more than a token");
        header(&self.read_file()?).ok_or_else(malformed)
    }

    /// Sends an authenticated request.
    pub async fn post(&self, server: &Server, path: &str, body: &Value) -> Result<Value, KeyError> {
        let deadline = deadline();
        let send = |token: HeaderValue| async move {
            server.send(Request { path, token: Some(&token), body: Some(body), deadline }).await
        };
        let Some(method) = &self.kubernetes else { return send(self.file_token(server)?).await };
        let last = self.session.lock().clone();
        if let Some(session) = last.as_ref().filter(|it| it.remaining() != Some(Duration::ZERO)) {
            match send(session.token.clone()).await {
                // The token may have been revoked, or be missing from a restored Vault.
                Err(error) if is_denied(&error) && session.began.elapsed() >= LOGIN_PAUSE => {}
                done => return done,
            }
        }
        send(self.replace_session(server, method, last.as_ref(), deadline).await?).await
    }

    /// Logs in, unless a concurrent request has already replaced `old`.
    async fn replace_session(
        &self,
        server: &Server,
        KubernetesLogin { role, mount }: &KubernetesLogin,
        old: Option<&Session>,
        deadline: Instant,
    ) -> Result<HeaderValue, KeyError> {
        let _logging_in = self.logging_in.lock().await;
        let current = self.session.lock().clone();
        if let Some(newer) = current.filter(|it| old.is_none_or(|old| old.token != it.token)) {
            return Ok(newer.token);
        }
        // Kubelet replaces the file before its token expires.
        let body = json!({"role": role, "jwt": self.read_file()?});
        let (path, began) = (&format!("auth/{mount}/login"), Instant::now());
        let reply = server.send(Request { path, token: None, body: Some(&body), deadline }).await?;
        let token = reply["auth"]["client_token"].as_str().and_then(header);
        let token = token.ok_or_else(|| server.failed("the reply to a login has no token"))?;
        let lease = lifetime::lease(&reply);
        *self.session.lock() = Some(Session { token: token.clone(), began, lease });
        Ok(token)
    }

    /// To be called every few seconds. It makes requests only when they are due.
    pub async fn maintain(&self, server: &Server) -> TokenReport {
        let Some(method) = &self.kubernetes else {
            return self.renew(server).await.unwrap_or_else(|error| lifetime::unknown(&error));
        };
        let last = self.session.lock().clone();
        let Some(session) = last.filter(Session::is_due) else { return TokenReport::default() };
        match self.replace_session(server, method, Some(&session), deadline()).await {
            Ok(_) => TokenReport::default(),
            Err(error) => TokenReport {
                remaining: session.remaining(),
                problem: Some(format!("the Vault token cannot be replaced: {error}")),
                warning: None,
            },
        }
    }

    async fn renew(&self, server: &Server) -> Result<TokenReport, KeyError> {
        let (token, now) = (self.file_token(server)?, Instant::now());
        let last = self.renewal.lock().clone().filter(|it| it.token == token);
        if let Some(last) = last.as_ref().filter(|it| now < it.began + it.period) {
            return Ok(last.report.clone());
        }
        // Transient errors raise no alarm for one more period, which the token outlives.
        let recent = last.filter(|it| now < it.began + 2 * it.period).map(|it| it.report);
        let request =
            |path, body| Request { path, token: Some(&token), body, deadline: deadline() };
        let lookup = match server.send(request("auth/token/lookup-self", None)).await {
            Ok(mut reply) => reply["data"].take(),
            Err(error) if is_transient(&error) => return recent.ok_or(error),
            // A policy may allow only the renewal.
            Err(_) => Value::Null,
        };
        if lookup["renewable"] == false {
            return Ok(lifetime::of_unrenewed(&lookup, "it is not renewable"));
        }
        let body = json!({"increment": lifetime::increment_secs(&lookup)});
        let reply = match server.send(request("auth/token/renew-self", Some(&body))).await {
            Ok(reply) => reply,
            Err(error) if is_transient(&error) && recent.is_some() => return recent.ok_or(error),
            Err(error) if lookup.is_null() => return Err(error),
            Err(error) => return Ok(lifetime::of_unrenewed(&lookup, &error.to_string())),
        };
        let report = lifetime::of_renewed(&lookup, &reply, SystemTime::now());
        let period =
            lifetime::lease(&reply).map_or(RENEWAL_PERIOD, |it| RENEWAL_PERIOD.min(it / 3));
        *self.renewal.lock() = Some(Renewal { token, began: now, period, report: report.clone() });
        Ok(report)
    }

    /// Lets tests move the last login or renewal into the past.
    #[cfg(test)]
    pub fn age_session(&self, by: Duration) {
        if let Some(session) = &mut *self.session.lock() {
            session.began -= by;
        }
        if let Some(renewal) = &mut *self.renewal.lock() {
            renewal.began -= by;
        }
    }
}
