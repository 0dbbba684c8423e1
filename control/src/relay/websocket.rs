//! Carries a stream of bytes in a WebSocket, for browsers.

use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Request};
use axum::http::header;
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use unibody_client::api::Problem;

use crate::failure::Failure;

/// Longest message of a browser, and the size of the buffers, bytes.
const MESSAGE_MAX: usize = 1 << 20;
const BUFFER: usize = 32 << 10;
/// The code with which a stream is refused. A browser does not show a page the answer to a failed upgrade.
const REFUSED: u16 = 4000;
/// The limit of the protocol on the reason of a close, bytes.
const REASON_MAX: usize = 123;

/// Whether a request asks for a WebSocket.
pub(super) fn is_asked(request: &Request) -> bool {
    request
        .headers()
        .get(header::UPGRADE)
        .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The two ends of a stream: one for [`answer`], and one for whoever serves it.
pub(super) fn pipe() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(BUFFER)
}

/// Upgrades a request, and connects it to a stream or tells it why there is none.
pub(super) async fn answer(
    request: Request,
    stream: Result<DuplexStream, Failure>,
) -> Result<Response, Failure> {
    let upgrade = WebSocketUpgrade::from_request_parts(&mut request.into_parts().0, &()).await;
    let upgrade = upgrade.map_err(|rejection| Failure(rejection.status(), rejection.body_text().into()))?;
    let upgrade = upgrade
        .protocols(["unibody"])
        .max_message_size(MESSAGE_MAX)
        .max_frame_size(MESSAGE_MAX)
        .read_buffer_size(BUFFER);
    Ok(upgrade.on_upgrade(|mut socket| async move {
        match stream {
            Ok(stream) => carry(socket, stream).await,
            Err(Failure(_, Problem { error: why, .. })) => {
                let reason = why[..why.floor_char_boundary(REASON_MAX)].into();
                // The browser may have gone.
                socket
                    .send(Message::Close(Some(CloseFrame {
                        code: REFUSED,
                        reason,
                    })))
                    .await
                    .ok();
            }
        }
    }))
}

/// Copies until one side has ended.
async fn carry(socket: WebSocket, stream: DuplexStream) {
    let ((mut to_user, mut from_user), (mut from_vm, mut to_vm)) = (socket.split(), tokio::io::split(stream));
    let up = async {
        while let Some(Ok(message)) = from_user.next().await {
            if matches!(message, Message::Binary(_) | Message::Text(_))
                && to_vm.write_all(&message.into_data()).await.is_err()
            {
                break;
            }
        }
    };
    let down = async {
        let mut bytes = vec![0; BUFFER];
        while let Ok(got @ 1..) = from_vm.read(&mut bytes).await {
            to_user.send(Message::binary(bytes[..got].to_vec())).await?;
        }
        to_user.close().await
    };
    tokio::select! {
        () = up => {}
        _ = down => {}
    }
}
