//! The processes that read the files of guests. Each has booted a small VM, so it stays for further questions about its source.

use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdin, ChildStdout};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use unibody_client::guest_files::{FileRequest, FileSource};
use unibody_client::tasks::runner::{Assignment, FRAME_END};
use unibody_state::{Point, Secret};

use super::process::{Group, STOP_TIMEOUT, start};
use crate::cluster::handle::ClusterHandle;

/// Most processes of a node. Each takes up to 1.3 GiB of memory.
const PROCESSES_MAX: usize = 2;
/// Most questions that wait for one of them.
const WAITING_MAX: usize = 16;
/// A process ends after this time without a question, or if its answer is not read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// A process that has failed ends within this time after its answer.
const EXIT_TIME: Duration = Duration::from_millis(200);

/// A part of an answer, its end (`None`), or why it is incomplete.
pub(crate) type Part = Result<Option<Vec<u8>>, String>;
type Question = (FileRequest, mpsc::Sender<Part>);
/// A source, and the versions of its snapshot. Another snapshot may have had the same name.
pub(crate) type Key = (FileSource, Vec<(u32, Point)>);

/// A process, and its last answer, which exists while it is sent.
type Open = (Key, mpsc::Sender<Question>, mpsc::WeakSender<Part>);

pub(crate) struct Browsers {
    /// The one that was asked last comes last.
    open: Mutex<Vec<Open>>,
    places: Arc<Semaphore>,
}

impl Default for Browsers {
    fn default() -> Self {
        Browsers {
            open: Mutex::default(),
            places: Arc::new(Semaphore::new(PROCESSES_MAX)),
        }
    }
}

/// Returns the error that the process has answered, if any. Fails if the process cannot be asked again.
async fn answer(
    (request, reply): &Question,
    input: &mut ChildStdin,
    output: &mut ChildStdout,
) -> std::io::Result<Option<String>> {
    // If the process has ended, its output says why.
    input
        .write_all(format!("{}\n", json!(request)).as_bytes())
        .await
        .ok();
    loop {
        let (kind, mut content) = (
            output.read_u8().await?,
            vec![0; output.read_u32().await? as usize],
        );
        output.read_exact(&mut content).await?;
        if kind == FRAME_END {
            return Ok((!content.is_empty()).then(|| String::from_utf8_lossy(&content).into_owned()));
        }
        if reply.send_timeout(Ok(Some(content)), IDLE_TIMEOUT).await.is_err() && request.wants_content {
            return Err(std::io::ErrorKind::BrokenPipe.into());
        }
    }
}

async fn serve(
    assignment: Assignment<FileSource>,
    mut questions: mpsc::Receiver<Question>,
    places: Arc<Semaphore>,
) -> Option<()> {
    let (first, _place) = (questions.recv().await?, places.acquire().await);
    (!first.1.is_closed()).then_some(())?;
    let mut group = Group(start(&["browse"], Stdio::inherit()).ok()?);
    let (mut input, mut output) = group.0.stdin.take().zip(group.0.stdout.take())?;
    input
        .write_all(format!("{}\n", json!(assignment)).as_bytes())
        .await
        .ok()?;
    let mut next = Some(first);
    while let Some(question) = next.take()
        && let Ok(error) = answer(&question, &mut input, &mut output).await
    {
        if error.is_some() && timeout(EXIT_TIME, output.read_u8()).await.is_ok() {
            questions.close();
        }
        question
            .1
            .send_timeout(error.map_or(Ok(None), Err), IDLE_TIMEOUT)
            .await
            .ok();
        next = timeout(IDLE_TIMEOUT, questions.recv()).await.ok().flatten();
    }
    drop((questions, input, output));
    timeout(STOP_TIMEOUT, group.0.wait()).await.ok().map(drop)
}

impl Browsers {
    /// The parts of the answer. They stop without an end if the process has failed.
    pub(crate) fn ask(
        &self,
        handle: &ClusterHandle,
        key: Key,
        request: FileRequest,
    ) -> Result<mpsc::Receiver<Part>, String> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|(_, questions, _)| !questions.is_closed());
        let known = open
            .extract_if(.., |(other, ..)| *other == key)
            .next()
            .map(|(_, questions, _)| questions);
        if open.len() == PROCESSES_MAX {
            let idle = open
                .iter()
                .position(|(.., answer)| answer.upgrade().is_none_or(|answer| answer.is_closed()));
            open.remove(idle.ok_or("this node is reading the files of two other backups or snapshots: try again, or use another node")?);
        }
        let questions = known.unwrap_or_else(|| {
            // The process gets the API token, because it makes temporary clones of snapshots for whichever operator asks.
            let token = Secret(handle.cluster.keyring().derive(|secret| secret.api_token()).get());
            let assignment = Assignment {
                task: String::new(),
                work: key.0.clone(),
                address: handle.address.clone(),
                token,
                import_hosts: None,
            };
            let (questions, receiver) = mpsc::channel(WAITING_MAX);
            tokio::spawn(serve(assignment, receiver, Arc::clone(&self.places)));
            questions
        });
        let (reply, parts) = mpsc::channel(4);
        open.push((key, questions.clone(), reply.downgrade()));
        let sent = questions.try_send((request, reply));
        sent.map(|()| parts)
            .map_err(|_| "too many questions about these files are waiting: try again".into())
    }
}
