//! Drives a TCP connection until it closes or is suspended for a handover.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::time::Duration;

use maelstrom_base::id::InstanceId;
use maelstrom_io::wake::poll_on_wake;
use maelstrom_model::failure::Failure;
use tokio::io::{AsyncRead, AsyncWrite, Interest};

use super::Forwarder;
use super::connect::{AcceptedConnection, TcpUpstream, UpstreamConnection};
use crate::PeerStream;
use crate::admission::Permit;
use crate::components::LiveComponent;
use crate::tcp::{self, Connection, Destination, LocalCopy, Route, Stage, Tunnel};

/// Interval at which an inherited connection checks whether its instance has been adopted.
const ADOPTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl UpstreamConnection<'_> {
    /// Proxies a client that is no plain socket, and therefore cannot survive this daemon.
    ///
    /// # Errors
    /// Either side reset the connection, or a node aborted it or was lost.
    pub async fn join(self, mut client: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let forwarder = self.forwarder;
        let (mut route, permit) = self.into_route(&[]);
        let result = forwarder
            .transfer(&mut client, &mut route, permit, None)
            .await;
        result.unwrap_or_else(|| Err(ErrorKind::ConnectionAborted.into()))
    }

    fn into_route(self, preamble: &[u8]) -> (Route, Option<Permit>) {
        match self.upstream {
            TcpUpstream::Local(server, permit) => {
                let route = Route::Local {
                    instance: permit.endpoint().instance.clone(),
                    copy: LocalCopy::new(preamble),
                    server: Some(server),
                };
                (route, Some(permit))
            }
            TcpUpstream::Remote(id, node, stream) => {
                let tunnel = Box::new(Tunnel::new(id, node, stream, preamble));
                (
                    Route::Remote {
                        instance: None,
                        tunnel,
                    },
                    None,
                )
            }
        }
    }
}

impl Forwarder {
    /// Proxies a new or inherited connection. `live` is its [`Connection::component`], and
    /// `is_own` is as in [`Self::connect`].
    ///
    /// # Errors
    /// No instance accepted the connection, which is reset.
    pub async fn serve_connection(
        &self,
        mut connection: Connection,
        live: Option<LiveComponent>,
        is_own: bool,
    ) -> Result<(), Failure> {
        let _running = self.tcp.running.token();

        // An inherited connection has no permit that would keep its project awake.
        let inherited = if !is_own && connection.route.instance().is_some() {
            live.as_ref()
        } else {
            None
        };
        let _project_use =
            inherited.map(|(_, endpoints)| endpoints.usage.begin(&"a TCP connection".into()));

        let mut permit = None;
        if let Route::Pending(Destination {
            component,
            instance,
            port,
            preamble,
        }) = &connection.route
        {
            let live = live
                .as_ref()
                .ok_or_else(|| Failure::NoComponent(component.clone()))?;
            let upstream = tokio::select! {
                biased;
                () = self.tcp.reached(Stage::Retiring) => None,
                upstream = Box::pin(self.connect(live, *port, instance.clone(), is_own)) => Some(upstream?),
                // The client aborted. After a half-close it may still expect a response.
                _ = connection.socket.ready(Interest::ERROR) => return Ok(()),
            };
            if let Some(upstream) = upstream {
                (connection.route, permit) = upstream.into_route(preamble);
            }
        }

        self.drive(connection, permit, live).await;
        Ok(())
    }

    /// Proxies bytes between a peer and the instance that accepted its connection.
    pub async fn join_peer(&self, accepted: AcceptedConnection, peer: PeerStream) {
        let _running = self.tcp.running.token();
        let AcceptedConnection { id, socket, permit } = accepted;
        let route = Route::Remote {
            instance: Some(permit.endpoint().instance.clone()),
            tunnel: Box::new(Tunnel::new(id, id.client, peer, &[])),
        };
        self.drive(Connection { socket, route }, Some(permit), None)
            .await;
    }

    async fn drive(
        &self,
        mut connection: Connection,
        permit: Option<Permit>,
        live: Option<LiveComponent>,
    ) {
        let Connection { socket, route } = &mut connection;
        // Boxed, because each enclosing future would hold its own copy.
        let result = Box::pin(self.transfer(socket, route, permit, live)).await;
        match result {
            Some(Ok(())) => tcp::set_reset(socket, false),
            Some(Err(error)) => tracing::debug!(%error, "a proxied TCP connection was reset"),
            None => self.tcp.suspended.lock().push(connection),
        }
    }

    /// Returns `None` if the connection was suspended.
    async fn transfer(
        &self,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
        route: &mut Route,
        permit: Option<Permit>,
        live: Option<LiveComponent>,
    ) -> Option<io::Result<()>> {
        let instance = route.instance().cloned();
        let hold_permit = async {
            let permit = match (permit, instance.zip(live)) {
                (Some(permit), _) => permit,
                (None, Some((instance, live))) => Box::pin(self.reacquire(instance, live)).await,
                (None, None) => pending().await,
            };
            self.tunnels.long_lived.hold(permit).await
        };

        let copied = async {
            match &mut *route {
                Route::Local {
                    copy,
                    server: Some(server),
                    ..
                } => {
                    let copied = copy.run(socket, &mut *server).await;
                    copied.inspect(|()| tcp::set_reset(server, false))
                }
                Route::Remote { tunnel, .. } => {
                    tunnel.register(&self.tcp.tunnels);
                    tunnel.run(socket, &*self.peers).await
                }
                Route::Pending(_) | Route::Local { server: None, .. } => pending().await,
            }
        };

        let result = tokio::select! {
            biased;
            // First, because a busy copy uses up the task's cooperative budget.
            () = poll_on_wake(self.tcp.reached(Stage::Suspended)) => return None,
            result = copied => result,
            never = poll_on_wake(hold_permit) => match never {},
        };

        if let (Err(_), Route::Remote { tunnel, .. }) = (&result, route)
            && tunnel.abort().await
        {
            return Some(Ok(()));
        }
        Some(result)
    }

    /// Counts an inherited connection as load, so that its instance is not stopped as idle.
    async fn reacquire(&self, instance: InstanceId, (_, endpoints): LiveComponent) -> Permit {
        loop {
            if let Some(permit) =
                Permit::try_return(&self.admission, &endpoints, &instance, Some(u32::MAX))
            {
                return permit;
            }
            tokio::time::sleep(ADOPTION_POLL_INTERVAL).await;
        }
    }
}
