//! One connection: drives the login and then the session, in one task.

pub(crate) mod socket;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use curve_types::Portal;
use curve_wire::net::{ReadHalf, WriteHalf};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use thiserror::Error;
use tokio::time::timeout;

use self::socket::{Receiver, Sender};
use crate::login::{Chap, Login, Refusal, Status};
use crate::lun::Nexus;
use crate::pdu::{Pdu, ProtocolError, opcode};
use crate::scsi::Failure;
use crate::session::{Discovery, Done, Session, Work};
use crate::{Route, Server};

/// Initiators give up after the same time.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a connection ended abnormally.
#[derive(Debug, Error)]
pub enum ConnectionError {
    #[error("the login took longer than {LOGIN_TIMEOUT:?}")]
    LoginTimeout,
    #[error("refused the login of {initiator:?}: {cause}")]
    Refused { initiator: String, cause: String },
    #[error("{0}")]
    Credentials(String),
    #[error("iSCSI protocol violation")]
    Protocol(#[from] ProtocolError),
    #[error("read from the initiator")]
    Read(#[source] io::Error),
    #[error("write to the initiator")]
    Write(#[source] io::Error),
}

/// A session, and its logical unit unless it is for discovery.
type LoggedIn = (Session, Option<Arc<Nexus>>);

struct Connection {
    receiver: Receiver,
    sender: Sender,
}

pub async fn serve(
    server: &Server,
    read: ReadHalf,
    write: WriteHalf,
    local: Portal,
    on_login: impl FnOnce(),
) -> Result<(), ConnectionError> {
    let mut connection = Connection { receiver: Receiver::new(read), sender: Sender::new(write) };
    let login = timeout(LOGIN_TIMEOUT, connection.log_in(server, local)).await;
    match login.map_err(|_| ConnectionError::LoginTimeout)?? {
        Some((session, nexus)) => {
            on_login();
            connection.run(session, nexus.as_deref()).await
        }
        None => Ok(()),
    }
}

impl Connection {
    async fn login_request(&mut self) -> Result<Option<Pdu>, ConnectionError> {
        match self.receiver.next().await? {
            Some(pdu) if pdu.header.opcode() != opcode::LOGIN => {
                Err(ProtocolError::Violation("a request precedes the end of the login").into())
            }
            request => Ok(request),
        }
    }

    /// `None` if the initiator left or was sent to another gateway.
    async fn log_in(
        &mut self,
        server: &Server,
        local: Portal,
    ) -> Result<Option<LoggedIn>, ConnectionError> {
        let Some(request) = self.login_request().await? else { return Ok(None) };
        let secrets = server.access.secrets().map_err(ConnectionError::Credentials)?;
        let mut login =
            Login::new(&server.access, Chap::new(secrets, rand::random()), request.header);
        let mut answered = login.on_request(&request);
        let mut may_redirect = true;
        let last = loop {
            // libiscsi can follow a redirect only before it has authenticated.
            if let (Ok(_), Some(target)) = (&answered, &login.target)
                && std::mem::take(&mut may_redirect)
                && let Some(portal) = server.targets.owner(target).await
            {
                self.sender.send(login.reject(Status::MovedTemporarily, Some(&portal))).await?;
                return Ok(None);
            }
            match answered {
                Ok(answer) if answer.ends_login() => break answer,
                Ok(answer) => self.sender.send(login.respond(answer, 0)).await?,
                Err(refusal) => return self.refuse(login, refusal).await,
            }
            let Some(request) = self.login_request().await? else { return Ok(None) };
            answered = login.on_request(&request);
        };
        let session_id = rand::random_range(1..=u16::MAX);
        // Only an authenticated initiator can list targets or cause a takeover.
        let (names, nexus) = match login.target.clone() {
            None => (server.targets.names(), None),
            Some(target) => match server.targets.route(&target).await {
                Route::Serve(lun) => {
                    tracing::info!(
                        initiator = login.initiator,
                        iqn = target,
                        "initiator logged in"
                    );
                    (vec![target], Some(lun.open(&login.initiator, login.isid()).await))
                }
                // It is too late for a redirect, and libiscsi does not retry a refused first login.
                // After a successful one, initiators reconnect, and are then redirected in time.
                Route::Elsewhere => {
                    self.sender.send(login.respond(last, session_id)).await?;
                    return Ok(None);
                }
                Route::NotFound => {
                    let cause = format!("target {target:?} does not exist");
                    return self.refuse(login, Refusal(Status::NotFound, cause)).await;
                }
                Route::Unavailable(cause) => {
                    return self.refuse(login, Refusal(Status::ServiceUnavailable, cause)).await;
                }
            },
        };
        self.sender.send(login.respond(last, session_id)).await?;
        self.receiver.framing = login.parameters.framing;
        self.sender.framing = login.parameters.framing;
        let portals = if server.portals.is_empty() { vec![local] } else { server.portals.clone() };
        let discovery = Discovery::new(names, portals);
        let (is_discovery, memory) = (nexus.is_none(), server.memory.clone());
        let session =
            Session::new(login.parameters, login.numbers, discovery, is_discovery, memory);
        Ok(Some((session, nexus)))
    }

    async fn refuse<T>(
        &mut self,
        mut login: Login<'_>,
        Refusal(status, cause): Refusal,
    ) -> Result<T, ConnectionError> {
        self.sender.send(login.reject(status, None)).await?;
        Err(ConnectionError::Refused { initiator: login.initiator, cause })
    }

    async fn run(
        mut self,
        mut session: Session,
        nexus: Option<&Nexus>,
    ) -> Result<(), ConnectionError> {
        let closed = nexus.map(|nexus| nexus.closed.clone()).unwrap_or_default();
        let mut running = FuturesUnordered::new();
        let serving = async {
            while !(session.is_logged_out() && self.sender.is_empty()) {
                tokio::select! {
                    // Completions come first, so that their responses share a system call.
                    biased;
                    Some(done) = running.next() => match done {
                        None => break,
                        Some(done) => session.on_done(done),
                    },
                    Some(()) = ping_wanted(nexus) => session.ping(),
                    written = self.sender.write_some(), if !self.sender.is_empty() => written?,
                    pdu = self.receiver.next(), if !self.sender.is_full() => {
                        let Some(pdu) = pdu? else { break };
                        if let Some(nexus) = nexus && session.take_ping_answer(&pdu.header) {
                            nexus.ping_answered.notify_one();
                        }
                        let work = session.on_pdu(pdu, nexus.map_or(0, Nexus::resets))?;
                        running.extend(work.map(|work| execute(nexus, work)));
                    }
                }
                session.take_output().for_each(|pdu| self.sender.push(pdu));
            }
            Ok(())
        };
        let result = closed.run_until_cancelled(serving).await.unwrap_or(Ok(()));
        closed.cancel();
        drop(self);
        // Started writes must keep the logical unit's lock until they end: a new session waits on it.
        while running.next().await.is_some() {}
        result
    }
}

/// `None` at once in a discovery session.
async fn ping_wanted(nexus: Option<&Nexus>) -> Option<()> {
    nexus?.ping_wanted.notified().await;
    Some(())
}

/// `None` if the session has lost its logical unit.
async fn execute(nexus: Option<&Nexus>, work: Work) -> Option<Done> {
    match work {
        Work::Command { pdu, resets } => match (pdu.header, nexus?.execute(pdu, resets).await) {
            (header, Ok(reply)) => Some(Done::Command(header, Ok(reply))),
            (header, Err(Failure::Check(sense))) => Some(Done::Command(header, Err(sense))),
            (_, Err(Failure::Ended)) => None,
        },
        Work::Drain { response, reset } => {
            if let Some(nexus) = nexus
                && !nexus.drain(reset).await
            {
                return None;
            }
            Some(Done::Drain { response })
        }
    }
}
