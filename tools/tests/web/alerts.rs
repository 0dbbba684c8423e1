//! Alerts of real nodes, to the mail server of aiosmtpd and to a webhook.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use unibody_harness::{Cluster, Owned, Plan, each, free_address, stamps, stdout, wait, wait_within, words};

/// The head and the body of each request.
type Requests = Arc<Mutex<Vec<(String, String)>>>;

fn answer(stream: &TcpStream, requests: &Requests) -> std::io::Result<()> {
    let (mut from, mut head) = (BufReader::new(stream), String::new());
    while from.read_line(&mut head)? > 2 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let body = std::io::read_to_string(from.take(length.unwrap_or(0)))?;
    let status = if head.contains("/moved") {
        "302 Found\r\nlocation: /"
    } else {
        "204 No Content"
    };
    requests.lock().unwrap().push((head, body));
    write!(&mut { stream }, "HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n")
}

fn web_server() -> (String, Requests) {
    let (listener, requests) = (TcpListener::bind("127.0.0.1:0").unwrap(), Requests::default());
    let served = (
        format!("http://{}", listener.local_addr().unwrap()),
        Arc::clone(&requests),
    );
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|stream| drop(answer(&stream, &requests)))
    });
    served
}

fn mail_server(cluster: &Cluster, flags: &[&str]) -> (String, Owned) {
    let (address, mut python) = (free_address(), Command::new("/usr/bin/python3"));
    python.args([
        "-m",
        "aiosmtpd",
        "--nosetuid",
        "--listen",
        &address,
        "--class",
        "aiosmtpd.handlers.Mailbox",
        &cluster.str("mail"),
    ]);
    let server = Owned::new(python.args(flags).current_dir(cluster.str("")).spawn().unwrap());
    wait("aiosmtpd listens", || TcpStream::connect(&address).ok());
    (format!("smtp://{address}"), server)
}

#[test]
fn a_dead_node_makes_one_mail_and_one_signed_webhook() {
    let mut cluster = Plan::with(&["--out-after=3600"]).start(3, 3);
    let ((url, requests), (smtp, _server)) = (web_server(), mail_server(&cluster, &[]));
    let (secret, mail_dir) = (cluster.str("secret"), cluster.str("mail/new"));
    std::fs::write(&secret, "a \"key\"\n").unwrap();
    let mail = format!("--mail it@example.com --sender unibody@example.com --server {smtp}");
    for receiver in [
        format!("mail {mail}"),
        format!("hook --webhook {url}/hook --secret-file {secret}"),
        format!("beat --heartbeat {url}/beat"),
        format!("moved --heartbeat {url}/moved"),
        format!("login {mail} --user it --password-file {secret}"),
    ] {
        cluster.run(1, &words(&format!("alert create {receiver}")));
    }
    let mails = |text: &str| {
        std::fs::read_dir(&mail_dir)
            .unwrap()
            .filter(|file| {
                std::fs::read_to_string(file.as_ref().unwrap().path())
                    .unwrap()
                    .contains(text)
            })
            .count()
    };
    assert_eq!(
        cluster.json(2, &words("alert test mail"))["sent"],
        json!(["n1", "n2", "n3"])
    );
    // This server has no TLS, so it must not get a password.
    let refused = cluster.command(2, &words("alert test login")).output().unwrap();
    assert!(format!("{refused:?}").contains("STARTTLS"), "{refused:?}");
    assert_eq!(mails("Subject: [Unibody] Test from node"), 3);
    cluster.run(1, &words("alert delete login"));
    cluster.run(1, &words("cluster set --alert-delay 3"));
    cluster.wait(1, "a failed delivery shows", |status| {
        status["warnings"]
            .to_string()
            .contains("do not reach moved: the server has answered with the status 302")
    });
    cluster.run(1, &words("alert delete moved"));

    cluster.run(1, &words("volume create v --size 64M"));
    stamps(&cluster.attach(1, "v"), "--fill", "1", "4M");
    cluster.run(1, &words("volume clone v c{1..20}"));
    cluster.kill(3);
    let hooks = |text: &str| {
        Vec::from_iter(
            requests
                .lock()
                .unwrap()
                .iter()
                .filter(|(_, body)| body.contains(text))
                .cloned(),
        )
    };
    let arrives = |text| wait_within(Duration::from_secs(180), text, || hooks(text).pop());
    let (head, body) = arrives("New: Node n3 does not answer");
    let message: Value = serde_json::from_str(&body).unwrap();
    assert!(
        each(&message["open"]).map(|one| &one["key"]).eq(["node-lost/n3"]),
        "{message}"
    );
    let script =
        "import hmac, sys; print(hmac.new(b'a \"key\"', sys.argv[1].encode(), 'sha256').hexdigest())";
    assert!(head.contains(&format!(
        "x-unibody-signature: sha256={}",
        stdout(Command::new("/usr/bin/python3").args(["-c", script, &body])).trim()
    )));

    cluster.restart(3);
    arrives("Ended: Node n3 does not answer");
    assert_eq!(
        [
            hooks("New: Node n3 does not").len(),
            mails("Subject: [Unibody] Node n3 does not answer")
        ],
        [1, 1]
    );
    assert!(
        requests
            .lock()
            .unwrap()
            .iter()
            .any(|(head, _)| head.starts_with("GET /beat"))
    );
}

#[test]
fn a_local_relay_with_its_own_certificate_gets_mail() {
    let cluster = Plan::with(&[]).start(1, 0);
    let host = free_address().split(':').next().unwrap().to_owned();
    cluster.shell(&format!("for name in relay other; do openssl req -x509 -nodes -subj /CN=$name -addext subjectAltName=IP:{host} -keyout $name.key -out $name.pem; done"));
    let (smtp, _server) = mail_server(&cluster, &["--tlscert=relay.pem", "--tlskey=relay.key"]);
    let trust = |name| format!(" --certificate {}", cluster.str(name));
    for (flags, said) in [
        ("", r#""sent":["n1"]"#),
        (&trust("relay.pem"), r#""sent":["n1"]"#),
        (&trust("other.pem"), "certificate"),
        (" --tls off", "STARTTLS"),
    ] {
        cluster.run(
            1,
            &words(&format!(
                "alert create mail --mail it@example.com --sender unibody@example.com --server {smtp}{flags}"
            )),
        );
        let output = cluster
            .command(1, &words("alert test mail --json"))
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout)
                .replace([' ', '\n'], "")
                .contains(said),
            "{flags}: {output:?}"
        );
    }
    assert_eq!(std::fs::read_dir(cluster.str("mail/new")).unwrap().count(), 2);
}

mod slow {
    use super::*;

    #[test]
    fn a_node_without_a_majority_calls_for_help_and_takes_everybody_for_a_viewer() {
        let (mut cluster, (url, requests)) = (Plan::with(&[]).start(3, 0), web_server());
        cluster.run(1, &words(&format!("alert create hook --webhook {url}")));
        cluster.run(1, &words("cluster set --alert-delay 3"));
        let token = cluster.json(1, &words("token create a --role admin"));
        let client = unibody_client::Client::new(&cluster.address(1), token["token"].as_str().unwrap());
        client.users().unwrap();
        cluster.kill(2);
        cluster.kill(3);
        let why = wait_within(Duration::from_secs(180), "the admin is refused", || {
            client.users().err()
        });
        assert!(why.to_string().contains("out of touch"), "{why}");
        assert_eq!(client.conditions().unwrap()[0].key, "no-majority");
        let calls = || {
            requests
                .lock()
                .unwrap()
                .iter()
                .filter(|(_, body)| body.contains("Node n1 reaches no majority"))
                .count()
        };
        assert_eq!(
            wait("the node calls for help", || Some(calls())
                .filter(|calls| *calls > 0)),
            1
        );
    }
}
