//! The calls between the machines of a rescue. Each has a connection of its own, and is JSON after a length.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use unibody_state::FORMAT;

use super::plan::{Offers, Plan};
use super::survey::{Offer, Survey};
use super::{Options, Rescued, install};
use crate::trust::Stream;
use crate::trust::rescuer::{Rescuer, Unmet};

/// How long a call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a machine whose plan was not taken waits for another's.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
enum Call {
    /// The caller's address and format, and the run of the offer that it has. The answer is a [`Greeting`].
    Hello(String, u32, Option<u64>),
    /// The answer is empty.
    Install(Arc<Plan>),
}

#[derive(Serialize, Deserialize)]
struct Greeting {
    address: String,
    known: BTreeSet<String>,
    /// Unless the caller has it.
    offer: Option<Arc<Offer>>,
}

async fn send(stream: &mut Stream, message: &(impl Serialize + Sync)) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    stream.write_u64_le(bytes.len() as u64).await?;
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// The peer has proven the recovery key, so the length needs no limit.
async fn receive<T: DeserializeOwned>(stream: &mut Stream) -> io::Result<T> {
    let (len, mut bytes) = (stream.read_u64_le().await?, Vec::new());
    stream.take(len).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// This machine among the others.
pub(super) struct Peers {
    options: Options,
    survey: Survey,
    rescuer: Rescuer,
    listen: String,
    address: String,
    /// Where other machines or old nodes may be.
    known: watch::Sender<BTreeSet<String>>,
    offers: Mutex<Offers>,
    outcome: Mutex<Option<Result<Rescued, String>>>,
    is_done: watch::Sender<bool>,
}

fn addresses(offer: &Offer) -> impl Iterator<Item = String> {
    offer
        .state()
        .into_iter()
        .flat_map(|state| state.nodes.values())
        .flat_map(|node| node.addresses.clone())
}

impl Peers {
    /// Begins to answer calls.
    pub(super) async fn start(
        options: Options,
        survey: Survey,
        listen: String,
        address: String,
    ) -> Result<Arc<Self>, String> {
        let listener = TcpListener::bind(&listen).await.map_err(|why| {
            format!("this machine can not listen at {listen}: {why}. If its address has changed, add --listen NEW, and --peer with the address of another machine")
        })?;
        let peers = Arc::new(Peers {
            rescuer: Rescuer::new(
                survey
                    .key
                    .0
                    .values()
                    .next_back()
                    .ok_or("the recovery key is empty")?,
            ),
            known: watch::Sender::new(addresses(&survey.offer).chain(options.peers.clone()).collect()),
            offers: Mutex::default(),
            outcome: Mutex::default(),
            is_done: watch::Sender::default(),
            options,
            survey,
            listen,
            address,
        });
        let server = Arc::clone(&peers);
        tokio::spawn(async move {
            loop {
                let Ok((tcp, _)) = listener.accept().await else {
                    tokio::time::sleep(super::PAUSE).await;
                    continue;
                };
                let server = Arc::clone(&server);
                tokio::spawn(async move { server.answer(server.rescuer.accept(tcp).await?).await.ok() });
            }
        });
        Ok(peers)
    }

    async fn answer(&self, mut stream: Stream) -> io::Result<()> {
        match receive(&mut stream).await? {
            Call::Hello(from, FORMAT, has) => {
                self.known.send_modify(|known| _ = known.insert(from));
                let greeting = Greeting {
                    address: self.address.clone(),
                    known: self.known.borrow().clone(),
                    offer: Some(Arc::clone(&self.survey.offer)).filter(|offer| Some(offer.run) != has),
                };
                send(&mut stream, &Ok::<_, ()>(greeting)).await
            }
            Call::Hello(..) => {
                send(
                    &mut stream,
                    &Err::<(), _>("it has another version of the program: install the same everywhere"),
                )
                .await
            }
            Call::Install(plan) => {
                let outcome = self.install(&plan).await;
                let sent = send(&mut stream, &outcome.clone().unwrap_or(Err(OTHER_PLAN.into()))).await;
                // The process may end now, but not before its answer is out.
                self.is_done.send_modify(|is_done| *is_done |= outcome.is_some());
                sent
            }
        }
    }

    /// `None` if the plan is not taken.
    async fn install(&self, plan: &Plan) -> Option<Result<(), String>> {
        let mut outcome = self.outcome.lock().await;
        let &(_, node) = plan
            .machines
            .get(&self.address)
            .filter(|(run, _)| *run == self.survey.offer.run && outcome.is_none())?;
        let installed = tokio::task::block_in_place(|| {
            install::member(&self.options, &self.survey, plan, node, &self.listen)
        });
        Some(outcome.insert(installed).clone().map(drop))
    }

    /// `None` if no program of ours answers.
    async fn call<T: DeserializeOwned>(&self, address: &str, call: Call) -> Result<Option<T>, String> {
        let answer = match self.rescuer.dial(address).await {
            Err(Unmet::Silent) => return Ok(None),
            Err(Unmet::Node) => Err("a node still runs there: stop it, with `systemctl stop unibody`".into()),
            Err(Unmet::OtherKey) => {
                Err("its rescue has another recovery key: use the same --key everywhere".into())
            }
            Ok(mut stream) => {
                let exchange = async {
                    send(&mut stream, &call).await?;
                    receive(&mut stream).await
                };
                let answer = timeout(CALL_TIMEOUT, exchange)
                    .await
                    .map_err(io::Error::from)
                    .flatten();
                answer.unwrap_or_else(|why| Err(why.to_string()))
            }
        };
        answer
            .map(Some)
            .map_err(|why: String| format!("The machine at {address}: {why}"))
    }

    /// The offers of all machines that answer now, and this one's.
    pub(super) async fn offers(&self) -> Result<Offers, String> {
        let mut offers = self.offers.lock().await;
        loop {
            let asked = self.known.borrow().clone();
            let others = Vec::from_iter(asked.iter().filter(|address| **address != self.address));
            let hello = |address: &&String| {
                Call::Hello(
                    self.address.clone(),
                    FORMAT,
                    offers.get(*address).map(|offer| offer.run),
                )
            };
            let answers = join_all(
                others
                    .iter()
                    .map(|address| self.call::<Greeting>(address, hello(address))),
            )
            .await;
            let mut before = std::mem::take(&mut *offers);
            for (dialed, answer) in others.into_iter().zip(answers) {
                if let Some(Greeting {
                    address,
                    known,
                    offer,
                }) = answer?
                    && let Some(offer) = offer.or_else(|| before.remove(dialed))
                {
                    self.known
                        .send_modify(|all| all.extend(known.into_iter().chain(addresses(&offer))));
                    offers.insert(address, offer);
                }
            }
            offers.insert(self.address.clone(), Arc::clone(&self.survey.offer));
            if *self.known.borrow() == asked {
                return Ok(offers.clone());
            }
        }
    }

    /// Has all machines install a plan. If the first one does not take it, waits for the plan that it has taken.
    pub(super) async fn send(&self, plan: &Arc<Plan>) -> Result<(), String> {
        for (number, address) in plan.machines.keys().enumerate() {
            let outcome = match *address == self.address {
                true => self.install(plan).await.unwrap_or(Err(OTHER_PLAN.into())),
                false => (self.call(address, Call::Install(Arc::clone(plan))).await).and_then(|answer| {
                    answer.ok_or_else(|| format!("The machine at {address} no longer answers"))
                }),
            };
            match outcome {
                Ok(()) => {}
                Err(_) if number == 0 && timeout(RIVAL_TIMEOUT, self.installed()).await.is_ok() => {
                    return Ok(());
                }
                Err(why) => {
                    return Err(format!(
                        "{why}. No data disk was changed: run the rescue again on all machines"
                    ));
                }
            }
        }
        self.is_done.send_replace(true);
        Ok(())
    }

    /// Waits until this machine has installed a plan, or has failed to.
    pub(super) async fn installed(&self) -> Result<Rescued, String> {
        self.is_done.subscribe().wait_for(|is_done| *is_done).await.ok();
        self.outcome
            .lock()
            .await
            .clone()
            .unwrap_or(Err(OTHER_PLAN.into()))
    }
}

const OTHER_PLAN: &str = "it has taken another plan, or was restarted";
