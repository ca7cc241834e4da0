//! Logins by token: Kafka's OAUTHBEARER with unsecured JWTs, and passwords that are fetched for each connection.

use std::{collections::HashSet, fs, io::Read as _, io::Write as _, net::TcpListener, thread};

use crate::harness::{
    Run, Scene, Walpost, kafka_server::KafkaServer, pass, postgres::Server, until,
};

/// The first part of each JWT: `{"alg":"none"}`.
const HEADER: &str = "eyJhbGciOiJub25lIn0";

/// Prints a JWT that lasts `$1` seconds and records it in `$0.issued`. The files `$0.fails` and
/// `$0.hangs` disturb it.
const ISSUER: &str = r#"
now=$(date +%s)
claims=$(printf '{"sub":"alice","iat":%d,"exp":%d}' $((now - 1)) $((now + $1)) | base64 -w0 | tr '/+' '_-' | tr -d =)
token=eyJhbGciOiJub25lIn0.$claims.
if [ -e "$0.fails" ]; then echo "$token"; echo "$token" >&2; exit 7; fi
if [ -e "$0.hangs" ]; then sleep 60; fi
echo "$token" | tee -a "$0.issued"
"#;

/// A publisher and a consumer of its topic, at a broker that asks for a new login when a token ends.
struct Setup {
    scene: Scene,
    publisher: Walpost,
    consumer: Walpost,
    /// After the scene, which deletes its topics.
    _broker: KafkaServer,
}

impl Setup {
    fn new(lifetime: u32) -> Setup {
        let (broker, address) = KafkaServer::secured(
            "SASL_PLAINTEXT",
            "@sasl.enabled.mechanisms=OAUTHBEARER\nconnections.max.reauth.ms=15000\n\
             @oauthbearer.sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule \
             required unsecuredLoginStringClaim_sub=\"broker\";",
        );
        let scene = Scene::on(Server::shared(), broker.kafka.clone());
        scene.create_topic("order", 2, &[]);
        let mut publisher = scene.walpost();
        let issuer = publisher.folder.join("issuer");
        fs::write(&issuer, ISSUER).expect("write the issuer");
        let command = [
            "sh".into(),
            issuer.display().to_string(),
            lifetime.to_string(),
        ];
        publisher
            .set("kafka.brokers", address)
            .set("kafka.properties.security.protocol", "SASL_PLAINTEXT")
            .set("kafka.token.command", command.to_vec())
            .set("http.not_ready_after", "2s")
            .environment("WALPOST_LOG_LEVEL", "debug");
        publisher.init();
        let mut consumer = publisher.twin();
        consumer.outbox(format!(
            "[[consumer]]\nname = \"{}\"\ntopic = \"{}\"\nfrom = \"earliest\"\nfunction = \"public.on_event\"\n",
            scene.tag,
            scene.topic("order")
        ));
        consumer.command(&["init"]).expect(0, &[]);
        scene.sql.run(&format!(
            "SET ROLE {}; CREATE TABLE public.effect (event text);
             CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql
               AS 'INSERT INTO public.effect VALUES ((e).id)'; RESET ROLE",
            scene.server.publisher_name()
        ));
        Setup {
            scene,
            publisher,
            consumer,
            _broker: broker,
        }
    }

    fn disturb(&self, how: &str, is_on: bool) {
        let file = self.publisher.folder.join(format!("issuer.{how}"));
        let done = if is_on {
            fs::write(file, "")
        } else {
            fs::remove_file(file)
        };
        done.expect("switch the issuer");
    }

    fn issued(&self) -> String {
        fs::read_to_string(self.publisher.folder.join("issuer.issued")).unwrap_or_default()
    }

    /// All events are in Kafka, and each was applied once.
    fn assert_arrived(&self, count: usize) {
        self.scene.judge(count);
        let number = |what: &str| self.scene.sql.number(&format!("SELECT {what} FROM effect"));
        until("all events are applied", 90, || {
            (number("count(DISTINCT event)") as usize == count).then_some(())
        });
        assert_eq!(number("count(*)") as usize, count);
    }
}

fn wait_not_ready(walpost: &Walpost, run: &mut Run, cause: &str) {
    until(format_args!("/ready names {cause}"), 60, || {
        let (code, body) = walpost.get("/ready")?;
        assert!(!body.contains(HEADER), "a token is in /ready");
        (code == 503 && body.contains(cause)).then_some(())
    });
    run.wait_says(cause, 10);
}

#[test]
fn all_kafka_clients_log_in_by_token_and_a_failing_source_is_an_outage() {
    const FAILED: &str = "kafka.token.command sh: failed (exit status: 7)";
    let setup = Setup::new(6);
    let (scene, publisher, consumer) = (&setup.scene, &setup.publisher, &setup.consumer);
    scene.insert("a", 5);
    publisher.command(&["check"]).expect(0, &[]);
    consumer.command(&["check"]).expect(0, &[]);
    let (mut run, mut consume) = (scene.started(publisher), consumer.spawn(&["consume"]));
    setup.assert_arrived(5);

    setup.disturb("fails", true);
    publisher.command(&["check"]).expect(3, &[FAILED]);
    wait_not_ready(consumer, &mut consume, FAILED);
    wait_not_ready(publisher, &mut run, FAILED);
    scene.insert("a", 5);
    setup.disturb("fails", false);
    setup.assert_arrived(10);
    for (walpost, run) in [(publisher, &mut run), (consumer, &mut consume)] {
        walpost.wait_ready();
        run.stop(0);
        assert!(!run.says(HEADER), "a token is in the log");
    }

    // From a file that another process writes after the start.
    let mut from_file = publisher.twin();
    let file = from_file.folder.join("token");
    from_file
        .unset("kafka.token.command")
        .set("kafka.token.file", "token");
    let mut run = scene.started(&from_file);
    wait_not_ready(&from_file, &mut run, "kafka.token.file");
    scene.insert("a", 5);
    let issuer = std::process::Command::new("sh")
        .arg(publisher.folder.join("issuer"))
        .arg("600")
        .output();
    fs::write(file, issuer.expect("run the issuer").stdout).expect("write a token");
    scene.judge(15);
    from_file.wait_ready();
}

#[test]
#[ignore = "takes three minutes"]
fn nothing_is_lost_over_ten_renewals_and_a_source_that_hangs() {
    let setup = Setup::new(20);
    let (scene, publisher, consumer) = (&setup.scene, &setup.publisher, &setup.consumer);
    let (mut run, mut consume) = (scene.started(publisher), consumer.spawn(&["consume"]));
    let mut count = 0;
    while [&run, &consume].map(renewals).iter().any(|n| *n < 10) {
        run.assert_alive();
        consume.assert_alive();
        scene.insert(&format!("k{}", count % 7), 5);
        count += 5;
        pass(500);
    }
    setup.assert_arrived(count);
    scene.judge_once(count);
    for run in [&run, &consume] {
        assert!(!run.says("authentication error"), "{}", run.log());
    }
    let issued = setup.issued();
    let tokens = issued.lines().collect::<HashSet<_>>().len();
    println!("{count} events, {tokens} tokens");

    setup.disturb("hangs", true);
    let cause = "kafka.token.command sh: no result within";
    wait_not_ready(consumer, &mut consume, cause);
    wait_not_ready(publisher, &mut run, cause);
    scene.insert("a", 5);
    setup.disturb("hangs", false);
    setup.assert_arrived(count + 5);
    assert!(!run.says(HEADER) && !consume.says(HEADER));
}

fn renewals(run: &Run) -> usize {
    let tokens = run.log().matches("new token for kafka").count();
    tokens.saturating_sub(1)
}

#[test]
fn a_password_command_runs_for_each_connection_and_its_failure_is_an_outage() {
    const FAILED: &str = "postgres.password_command cat: failed";
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let file = walpost.folder.join("password");
    let password = scene.server.publisher_password();
    let (user, (host, port)) = (scene.server.publisher_name(), scene.server.address());
    let url = format!("postgres://{user}@{host}:{port}/{}", scene.tag);
    let command = vec!["cat".into(), file.display().to_string()];
    walpost
        .set("postgres.url", url)
        .set("postgres.password_command", command)
        .set("http.not_ready_after", "2s");
    walpost.command(&["check"]).expect(3, &[FAILED]);
    fs::write(&file, format!("{password}\n")).expect("write the password");
    let mut run = scene.started(&walpost);
    scene.insert("a", 3);
    scene.wait_confirmed(60);

    fs::remove_file(&file).expect("remove the password");
    let walsender = scene.walsender();
    scene
        .sql
        .run(&format!("SELECT pg_terminate_backend({walsender})"));
    wait_not_ready(&walpost, &mut run, FAILED);
    scene.insert("a", 3);
    fs::write(&file, password).expect("write the password");
    scene.judge(6);
}

#[test]
fn aws_iam_sends_a_token_for_the_host_and_user_as_the_password() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("its address");
    // As RDS, it asks for the password in clear text.
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a connection");
        let ask = b"R\0\0\0\x08\0\0\0\x03";
        stream.write_all(ask).expect("ask for the password");
        let mut received = Vec::new();
        while !(received.ends_with(&[0]) && received.windows(9).any(|w| w == b"Signature")) {
            let mut byte = [0];
            stream.read_exact(&mut byte).expect("a password");
            received.extend(byte);
        }
        String::from_utf8_lossy(&received).into_owned()
    });
    let url = format!("postgres://relay@{address}/app?sslmode=disable&require_auth=password");
    let mut walpost = Walpost::new();
    let home = walpost.folder.display().to_string();
    walpost
        .set("outbox.table", "public.outbox")
        .set("postgres.url", url)
        .set("postgres.aws_iam", "eu-central-1")
        .environment("HOME", &home);
    let missing = "postgres.aws_iam: no AWS credentials";
    walpost.command(&["init"]).expect(1, &[missing]);
    walpost
        .environment("AWS_ACCESS_KEY_ID", "AKIDEXAMPLE")
        .environment("AWS_SECRET_ACCESS_KEY", "example");
    walpost.command(&["init"]).expect(1, &[]);
    let received = server.join().expect("a password");
    let start = format!("{address}/?Action=connect&DBUser=relay&X-Amz-Algorithm=");
    assert!(received.contains(&start), "{received}");
    assert!(
        received.contains("%2Feu-central-1%2Frds-db%2F"),
        "{received}"
    );
}
