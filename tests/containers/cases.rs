//! What happens to containers, and what must follow. Each case has a network of its own, and
//! returns what it has measured.

use std::{
    thread,
    time::{Duration, Instant, SystemTime},
};

use serde_json::Value;

use crate::{
    Length, asker,
    engine::{Cluster, Image, Outcome, docker, must, run, user},
};
use kit::{
    ports::free_addr,
    processes::Site,
    wait::{TIMEOUT, retry},
};

pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// True if the case needs the CPUs for itself.
    pub(crate) is_busy: bool,
    pub(crate) play: fn(&Image, Length) -> Outcome<String>,
}

const fn quiet(name: &'static str, play: fn(&Image, Length) -> Outcome<String>) -> Case {
    Case {
        name,
        is_busy: false,
        play,
    }
}

const fn busy(name: &'static str, play: fn(&Image, Length) -> Outcome<String>) -> Case {
    Case {
        is_busy: true,
        ..quiet(name, play)
    }
}

pub(crate) const ALL: &[Case] = &[
    quiet("five small containers", small),
    quiet("paused", paused),
    quiet("late names", late_names),
    quiet("a network is away", network_away),
    busy("the compose file", compose),
    busy("killed and replaced", replaced),
    busy("all stopped, other addresses", all_stopped),
    busy("two networks", two_networks),
    busy("published ports", published),
    busy("one volume for two", one_volume),
    busy("bad volumes", bad_volumes),
    busy("logs", logs),
    busy("a pod of the StatefulSet", pod),
    busy("rolling update", rolling_update),
];

const SECOND: Duration = Duration::from_secs(1);

fn small(image: &Image, length: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "small")?;
    let nodes = cluster.start_all(5, &["--cpus", "0.2", "--memory", "64m"])?;
    thread::sleep(length.of(300, 25));
    cluster.whole(&nodes, SECOND * 5)?;
    let mut most = 0;
    for node in &nodes {
        let events = cluster.ask(node, &["events", "-o", "jsonl"])?;
        let is_calm = !events.contains("member_dead");
        must(is_calm, || format!("{node} called another dead: {events}"))?;
        let format = "{{.State.OOMKilled}} {{.RestartCount}}";
        let state = docker(&["inspect", "--format", format, &cluster.of(node)])?;
        must(state == "false 0", || format!("{node} was killed: {state}"))?;
        let status = cluster.json(node, &["status"])?;
        most = most.max(status["rss_bytes"].as_u64().unwrap_or(u64::MAX));
    }
    let doctor = cluster.doctor("n1")?;
    must(doctor.contains("was throttled in"), || {
        format!("no word of the limit: {doctor}")
    })?;
    let most = most >> 20;
    Ok(format!("nobody dead, none killed, {most} MiB at most"))
}

fn paused(image: &Image, length: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "paused")?;
    let nodes = cluster.start_all(3, &[])?;
    let container = cluster.of("n2");
    let before = cluster.member("n1", "n2")?;
    let pauses: &[u64] = if length.is_full() {
        &[5, 30, 90]
    } else {
        &[5, 30]
    };
    let mut told = Vec::new();
    for seconds in pauses {
        let (from, pause) = (SystemTime::now(), Duration::from_secs(*seconds));
        docker(&["pause", &container])?;
        let mut dead = String::new();
        if *seconds > 20 {
            let took = cluster.event("n1", from, "member_dead", "n2", SECOND * 20)?;
            dead = format!("dead after {:.1} s, ", took.as_secs_f64());
        }
        thread::sleep(pause.saturating_sub(from.elapsed().unwrap_or_default()));
        docker(&["unpause", &container])?;
        let begun = Instant::now();
        cluster.whole(&nodes, SECOND * 3)?;
        let back = begun.elapsed().as_secs_f64();
        told.push(format!("{seconds} s: {dead}back in {back:.1} s"));
        let after = cluster.member("n1", "n2")?;
        must(before["boot"] == after["boot"], || {
            format!("{before} became {after}")
        })?;
        // A dial from the time of the pause may still be in flight.
        retry(TIMEOUT, || {
            let connections = cluster.json("n1", &["conns"])?;
            let rows = connections["connections"].as_array().map_or(0, Vec::len);
            must(rows == 2, || {
                format!("not one connection a peer: {connections}")
            })
        })?;
    }
    Ok(told.join("; "))
}

/// Containers that take the free addresses of the network, so that the next ones get others.
fn take_addresses(cluster: &Cluster<'_>, image: &Image, count: usize) -> Outcome<()> {
    for number in 0..count {
        let name = cluster.of(&format!("taken{number}"));
        let words = ["run", "-d", "--name", &name, "--network", &cluster.name];
        let sleep = ["--entrypoint", "sh", &image.name, "-c", "sleep 3600"];
        docker(&[&words[..], &sleep].concat())?;
    }
    Ok(())
}

/// Waits until `node` knows this address of another one.
fn knows(cluster: &Cluster<'_>, node: &str, other: &str, timeout: Duration) -> Outcome<()> {
    let addr = format!("{}:7946", cluster.address(other)?);
    retry(timeout, || {
        let row = cluster.member(node, other)?;
        let is_right = row["quic_addr"] == addr.as_str() && row["status"] == "alive";
        must(is_right, || {
            format!("{node} does not know {other} at {addr}: {row}")
        })
    })
}

fn replaced(image: &Image, _: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "replaced")?;
    let nodes = cluster.start_all(3, &[])?;
    let (container, before) = (cluster.of("n2"), cluster.address("n2")?);
    docker(&["kill", &container])?;
    docker(&["rm", "-v", &container])?;
    take_addresses(&cluster, image, 1)?;
    cluster.start("n2", &[])?;
    let begun = Instant::now();
    let after = cluster.address("n2")?;
    must(before != after, || format!("the address is still {after}"))?;
    for node in ["n1", "n3"] {
        knows(&cluster, node, "n2", SECOND * 3)?;
    }
    let took = begun.elapsed().as_secs_f64();
    cluster.whole(&nodes, SECOND * 10)?;
    thread::sleep(SECOND * 10);
    for node in ["n1", "n3"] {
        let warnings = cluster.warnings(node)?;
        must(warnings.is_empty(), || {
            format!("{node} warns: {warnings:?}")
        })?;
    }
    Ok(format!(
        "known at its new address in {took:.1} s, no warning"
    ))
}

fn all_stopped(image: &Image, _: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "stopped")?;
    let nodes = cluster.start_all(5, &[])?;
    let containers: Vec<String> = nodes.iter().map(|node| cluster.of(node)).collect();
    let containers: Vec<&str> = containers.iter().map(String::as_str).collect();
    let address = || nodes.iter().map(|node| cluster.address(node));
    let before = address().collect::<Outcome<Vec<_>>>()?;
    let begun = Instant::now();
    docker(&[&["stop"], &containers[..]].concat())?;
    let stopped = begun.elapsed().as_secs_f64() / 5.0;
    take_addresses(&cluster, image, 5)?;
    docker(&[&["start"], &containers[..]].concat())?;
    let begun = Instant::now();
    cluster.whole(&nodes, SECOND * 10)?;
    let took = begun.elapsed().as_secs_f64();
    let after = address().collect::<Outcome<Vec<_>>>()?;
    let is_other = before.iter().all(|addr| !after.contains(addr));
    must(is_other, || format!("{before:?} became {after:?}"))?;
    Ok(format!(
        "each stopped in {stopped:.1} s, whole again in {took:.1} s"
    ))
}

fn two_networks(image: &Image, _: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "two")?;
    cluster.start_all(2, &[])?;
    // The node starts in the other network, whose gateway is its default route.
    let other = format!("{}-front", cluster.name);
    docker(&["network", "create", &other])?;
    cluster.start("n3", &["--network", &other])?;
    let (name, container) = (&cluster.name, cluster.of("n3"));
    docker(&["network", "connect", "--alias", "nodes", name, &container])?;
    let nodes = ["n1", "n2", "n3"].map(str::to_owned);
    cluster.whole(&nodes, SECOND * 15)?;
    knows(&cluster, "n1", "n3", SECOND * 3)?;
    let told = cluster.json("n3", &["status"])?["quic_addr"].clone();
    Ok(format!(
        "the others know the address in their network, {told}"
    ))
}

fn network_away(image: &Image, length: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "away")?;
    let nodes = cluster.start_all(3, &[])?;
    let (name, container, before) = (&cluster.name, cluster.of("n3"), cluster.address("n3")?);
    docker(&["network", "disconnect", name, &container])?;
    take_addresses(&cluster, image, 1)?;
    thread::sleep(length.of(60, 30));
    docker(&["network", "connect", "--alias", "nodes", name, &container])?;
    let begun = Instant::now();
    cluster.whole(&nodes, SECOND * 5)?;
    let took = begun.elapsed().as_secs_f64();
    let after = cluster.address("n3")?;
    must(before != after, || format!("the address is still {after}"))?;
    knows(&cluster, "n1", "n3", SECOND * 5)?;
    Ok(format!("whole in {took:.1} s, at another address"))
}

fn published(image: &Image, _: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "published")?;
    let gateway = "{{(index .IPAM.Config 0).Gateway}}";
    let host = docker(&["network", "inspect", "--format", gateway, &cluster.name])?;
    let ports = [free_addr().port(), free_addr().port()];
    let [quic, gossip] = ports.map(|port| format!("{host}:{port}"));
    let publish = [format!("{quic}:7946/udp"), format!("{gossip}:7947/udp")];
    let told = [
        format!("NODOSUM_ADVERTISE={quic}"),
        format!("NODOSUM_GOSSIP_ADVERTISE={gossip}"),
    ];
    let flags = [
        "-p",
        &publish[0],
        "-p",
        &publish[1],
        "-e",
        &told[0],
        "-e",
        &told[1],
    ];
    cluster.start("n1", &flags)?;
    let site: &Site = &cluster.site;
    let mut outside = site.node("outside").flags(&["--seed", &quic]);
    outside.bind("0.0.0.0:0");
    outside.start();
    outside.wait(2, 1, SECOND * 15);
    must(outside.quic.starts_with(&host), || {
        format!("it tells {}", outside.quic)
    })?;
    must(outside.member("n1")["quic_addr"] == quic.as_str(), || {
        "n1 is elsewhere".to_owned()
    })?;
    must(outside.asks("n1"), || {
        "n1 does not answer the host".to_owned()
    })?;
    let ask = ["request", "--to", "outside", "--app", "echo", "hello"];
    cluster.ask("n1", &ask)?;
    let gossip = outside.json(&["status"])["gossip_blocked"] == false;
    must(gossip, || "no gossip gets through".to_owned())?;
    // Nobody listens at this port.
    let wrong = format!("NODOSUM_ADVERTISE={host}:{}", free_addr().port());
    cluster.start("wrong", &["-e", &wrong])?;
    for (node, is_wrong) in [("n1", false), ("wrong", true)] {
        let doctor = cluster.doctor(node)?;
        let is_told = doctor.contains("nobody answers at");
        must(is_told == is_wrong, || format!("{node}: {doctor}"))?;
    }
    Ok(format!(
        "a node on the host and one behind {quic} reach each other"
    ))
}

fn one_volume(image: &Image, _: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "shared")?;
    let volume = format!("{}-state:/var/lib/nodosum", cluster.name);
    cluster.start("n1", &["--volume", &volume])?;
    cluster.start("n2", &[])?;
    let nodes = ["n1", "n2"].map(str::to_owned);
    cluster.whole(&nodes, TIMEOUT)?;
    cluster.start_as("copy", "n1", &["--volume", &volume])?;
    let code = docker(&["wait", &cluster.of("copy")])?;
    let told = cluster.log("copy")?;
    let is_clear = code == "5" && told.contains("another process uses it");
    must(is_clear && told.lines().count() <= 2, || {
        format!("code {code}: {told}")
    })?;
    cluster.whole(&nodes, SECOND)?;
    let warnings = cluster.warnings("n1")?;
    must(warnings.is_empty(), || {
        format!("the first warns: {warnings:?}")
    })?;
    Ok(format!("the second says: {}", told.replace('\n', "; ")))
}

fn bad_volumes(image: &Image, _: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "volumes")?;
    let small = format!("{}-full", cluster.name);
    let create = [
        "volume",
        "create",
        "--opt",
        "type=tmpfs",
        "--opt",
        "device=tmpfs",
    ];
    docker(&[&create[..], &["--opt", "o=size=64k,mode=1777", &small]].concat())?;
    let mount = format!("{small}:/var/lib/nodosum");
    // Mounted all the time, because the last container takes the content of such a volume with it.
    let fill = "cat /dev/zero >/var/lib/nodosum/filler; sleep 3600";
    let filler = cluster.of("filler");
    let run_it = [
        "run",
        "-d",
        "--name",
        &filler,
        "-v",
        &mount,
        "--entrypoint",
        "sh",
    ];
    docker(&[&run_it[..], &[&image.name, "-c", fill]].concat())?;
    let is_full = "! echo x 2>/dev/null >/var/lib/nodosum/more && rm /var/lib/nodosum/more";
    retry(TIMEOUT, || docker(&["exec", &filler, "sh", "-c", is_full]))?;
    let read_only = format!("{}-ro:/var/lib/nodosum:ro", cluster.name);
    // Docker gives a new directory of the host to root.
    let foreign = format!(
        "{}:/var/lib/nodosum",
        cluster.site.path("of-root").display()
    );
    let mut told = Vec::new();
    for (what, mount) in [
        ("full", mount),
        ("read-only", read_only),
        ("foreign", foreign),
    ] {
        cluster.start(what, &["--volume", &mount])?;
        let state = [
            "inspect",
            "--format",
            "{{.State.Running}}",
            &cluster.of(what),
        ];
        let is_ready = || cluster.ask(what, &["wait", "--ready", "--timeout", "1s"]);
        let outcome = retry(SECOND * 15, || -> Outcome<String> {
            let log = cluster.log(what)?;
            if docker(&state)? == "false" && log.contains("hint: ") {
                return Ok(log.replace('\n', "; "));
            }
            is_ready()?;
            let warnings = cluster.warnings(what)?;
            let first = warnings
                .first()
                .ok_or_else(|| format!("no warning: {log}"))?;
            let line: Value = serde_json::from_str(first).unwrap_or_default();
            Ok(format!("runs, and warns: {}", line["msg"]))
        })?;
        told.push(format!("{what}: {outcome}"));
    }
    Ok(told.join(" | "))
}

fn late_names(image: &Image, length: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "late")?;
    // An engine without a route to the outside does not answer for an unknown name at all.
    let seed = [
        "--env",
        "NODOSUM_SEED=n2:7946",
        "--dns-option=timeout:1",
        "--dns-option=attempts:1",
    ];
    cluster.start("n1", &seed)?;
    thread::sleep(length.of(30, 30));
    // This node knows no other.
    cluster.start("n2", &seed)?;
    let begun = Instant::now();
    // A second for the lookup that is under way, two for the pause, and one for the join.
    cluster.whole(&["n1", "n2"].map(str::to_owned), SECOND * 4)?;
    Ok(format!(
        "joined {:.1} s later",
        begun.elapsed().as_secs_f64()
    ))
}

fn logs(image: &Image, _: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "logs")?;
    cluster.start("n1", &["--log-driver", "json-file"])?;
    cluster.whole(&["n1".to_owned()], TIMEOUT)?;
    let mut told = vec![format!(
        "json-file: {} events",
        judged(&cluster.log("n1")?, |_| None)?
    )];
    if run("sh", &["-c", "test -S /run/systemd/journal/socket"], "").is_err() {
        told.push("journald: none runs here".to_owned());
        return Ok(told.join(", "));
    }
    // The second node cannot reach its gossip, which makes it warn.
    let flags = [
        "--log-driver",
        "journald",
        "--env",
        "NODOSUM_GOSSIP_ADVERTISE=192.0.2.1:1",
    ];
    cluster.start("n2", &flags)?;
    cluster.whole(&["n1", "n2"].map(str::to_owned), TIMEOUT)?;
    let filter = format!("CONTAINER_NAME={}", cluster.of("n2"));
    let text = retry(TIMEOUT, || -> Outcome<String> {
        let text = run("journalctl", &["-o", "json", &filter], "")?;
        must(text.contains("WARN"), || {
            format!("no warning in the journal: {text}")
        })?;
        Ok(text)
    })?;
    let mut events = String::new();
    let mut levels = Vec::new();
    for line in text.lines() {
        let line: Value = serde_json::from_str(line).map_err(|error| error.to_string())?;
        events += line["MESSAGE"].as_str().unwrap_or_default();
        events.push('\n');
        levels.push(line["PRIORITY"].as_str().unwrap_or_default().to_owned());
    }
    let mut levels = levels.iter();
    let count = judged(&events, |level| {
        let found = levels.next()?;
        let is_error = found.parse::<u8>().is_ok_and(|it| it <= 4);
        (is_error != matches!(level, "ERROR" | "WARN")).then(|| format!("{level} is {found}"))
    })?;
    told.push(format!("journald: {count} events"));
    Ok(told.join(", "))
}

/// Returns the number of lines if each is an event with a level.
fn judged(log: &str, mut wrong: impl FnMut(&str) -> Option<String>) -> Outcome<usize> {
    for line in log.lines() {
        let event: Value =
            serde_json::from_str(line).map_err(|error| format!("{error}: {line}"))?;
        let level = event["level"]
            .as_str()
            .ok_or_else(|| format!("no level: {line}"))?;
        if let Some(why) = wrong(level) {
            return Err(format!("{why}: {line}"));
        }
    }
    must(log.lines().count() > 1, || format!("too few lines: {log}"))?;
    Ok(log.lines().count())
}

fn rolling_update(image: &Image, length: Length) -> Outcome<String> {
    let cluster = Cluster::new(image, "rolling")?;
    let state = |node: &str| format!("{}-{node}:/var/lib/nodosum", cluster.name);
    let count = if length.is_full() { 10 } else { 5 };
    let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
    for name in &names {
        cluster.start(name, &["--volume", &state(name)])?;
    }
    cluster.whole(&names, TIMEOUT)?;
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let (program, tls) = (program.display(), cluster.certificate("asker")?);
    let (program, tls) = (format!("{program}:/asker:ro"), format!("{tls}:/tls:ro"));
    let asker = cluster.of("asker");
    let user = user();
    let mut words = vec![
        "run",
        "-d",
        &user,
        "--name",
        &asker,
        "--network",
        &cluster.name,
    ];
    words.extend([
        "-v",
        &program,
        "-v",
        &tls,
        "--entrypoint",
        "/asker",
        &image.name,
    ]);
    words.push(asker::FLAG);
    words.extend(names.iter().map(String::as_str));
    docker(&words)?;
    retry(TIMEOUT, || {
        let log = cluster.log("asker")?;
        must(log.contains("asking"), || format!("it does not ask: {log}"))
    })?;
    let new = Image::upgraded(image)?;
    let begun = Instant::now();
    for name in &names {
        let container = cluster.of(name);
        docker(&["stop", &container])?;
        docker(&["rm", &container])?;
        cluster.start_with(&new, name, name, &["--volume", &state(name)])?;
        let (members, peers) = ((count + 1).to_string(), count.to_string());
        let wait = ["wait", "--members", &members, "--connected", &peers];
        cluster.ask(name, &[&wait[..], &["--timeout", "30s"]].concat())?;
    }
    let took = begun.elapsed().as_secs();
    cluster.start("end", &[])?;
    let code = docker(&["wait", &asker])?;
    let log = cluster.log("asker")?;
    let counts: Vec<u64> = log
        .lines()
        .last()
        .unwrap_or_default()
        .split(' ')
        .filter_map(|count| count.parse().ok())
        .collect();
    let [answered, refused, longest, slept] = counts[..] else {
        return Err(format!("the asker ended with {code}: {log}"));
    };
    let is_in_time = longest <= slept + 1_000;
    must(is_in_time && answered > refused, || {
        format!("{log}, within {took} s")
    })?;
    Ok(format!(
        "{count} replaced, {answered} requests answered, {refused} refused, each within {longest} ms, where a sleep of 1,000 ms took \
         {slept} ms, in {took} s"
    ))
}

/// Treats containers as the kubelet treats the pods of `statefulset.yaml`, with the probes from
/// there.
fn pod(image: &Image, _: Length) -> Outcome<String> {
    let manifest = include_str!("../../docs/deployment/statefulset.yaml");
    let after = |mark: &str| manifest.split_once(mark).map_or("", |(_, rest)| rest);
    let number = |text: &str| text.trim_start().split('\n').next()?.parse::<u64>().ok();
    let grace = number(after("terminationGracePeriodSeconds:")).ok_or("no grace period")?;
    let probe = |name: &str| {
        let probe = after(name);
        let command = probe.split_once("command: [")?.1.split(']').next()?;
        let limit = number(probe.split_once("timeoutSeconds:")?.1)?;
        Some((
            command.split(", ").map(str::to_owned).collect::<Vec<_>>(),
            limit,
        ))
    };
    let probes = ["readinessProbe", "livenessProbe"].map(probe);

    let cluster = Cluster::new(image, "pods")?;
    let program = &image.name;
    // The file of a Secret belongs to root and to the group of the pod.
    let secret = format!("{}-secret:/etc/nodosum", cluster.name);
    let create = "nodosum secret create --cluster pods --out /etc/nodosum/secret \
                  && chgrp 10001 /etc/nodosum/secret && chmod 440 /etc/nodosum/secret";
    let as_root = ["run", "--rm", "-v", &secret, "--user", "0"];
    docker(&[&as_root[..], &["--entrypoint", "sh", program, "-c", create]].concat())?;
    let secret = format!("{secret}:ro");

    for pod in ["nodosum-0", "nodosum-1"] {
        // The pause container has the network and the name of the pod.
        let (pause, node) = (cluster.of(&format!("{pod}-pause")), cluster.of(pod));
        let named = [
            "run",
            "-d",
            "--name",
            &pause,
            "--hostname",
            pod,
            "--entrypoint",
            "sh",
        ];
        let network = [
            "--network",
            &cluster.name,
            "--network-alias",
            "nodosum",
            program,
        ];
        docker(&[&named[..], &network, &["-c", "sleep 3600"]].concat())?;
        let joined = format!("container:{pause}");
        let locked = [
            "--read-only",
            "--cap-drop",
            "ALL",
            "--network",
            &joined,
            "-v",
            &secret,
        ];
        let format = format!(
            "{{{{(index .NetworkSettings.Networks {:?}).IPAddress}}}}",
            cluster.name
        );
        let ip = docker(&["inspect", "--format", &format, &pause])?;
        let bind = format!("NODOSUM_BIND=[{ip}]:7946");
        let env = [
            "-e",
            &bind,
            "-e",
            "NODOSUM_SEED=nodosum:7946",
            "-e",
            "NODOSUM_SECRET_FILE=/etc/nodosum/secret",
        ];
        let run_it = ["run", "-d", "--name", &node, "--tmpfs", "/run/nodosum"];
        docker(&[&run_it[..], &locked, &env, &[program, "run"]].concat())?;
    }
    let nodes = ["nodosum-0", "nodosum-1"].map(str::to_owned);
    cluster.whole(&nodes, TIMEOUT)?;
    for probe in probes {
        let (command, limit) = probe.ok_or("a probe is missing")?;
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let begun = Instant::now();
        docker(&[&["exec", &cluster.of("nodosum-0")], &command[..]].concat())?;
        let took = begun.elapsed();
        must(took < SECOND * limit as u32, || {
            format!("{command:?} took {took:?}")
        })?;
    }
    retry(TIMEOUT, || {
        let format = "--format={{.State.Health.Status}}";
        let health = docker(&["inspect", format, &cluster.of("nodosum-0")])?;
        must(health == "healthy", || {
            format!("the health check of the image says {health}")
        })
    })?;
    let (begun, container) = (Instant::now(), cluster.of("nodosum-1"));
    docker(&["stop", "--time", &grace.to_string(), &container])?;
    let took = begun.elapsed().as_secs_f64();
    let code = docker(&["inspect", "--format", "{{.State.ExitCode}}", &container])?;
    must(code == "0", || format!("it ended with {code}"))?;
    let status = cluster.member("nodosum-0", "nodosum-1")?["status"].clone();
    must(status == "left", || {
        format!("the other one calls it {status}")
    })?;
    Ok(format!(
        "both probes hold, and TERM ends it politely in {took:.1} s"
    ))
}

/// Does what the documents advise to new users.
fn compose(image: &Image, _: Length) -> Outcome<String> {
    let project = format!("{}-compose", image.name);
    let is_plugin = docker(&["compose", "version"]).is_ok();
    let compose = |args: &str| {
        let program = if is_plugin {
            "docker compose"
        } else {
            "docker-compose"
        };
        let file = "docs/deployment/compose.yaml";
        let env = format!("NODOSUM_IMAGE={}", image.name);
        run(
            "sh",
            &[
                "-c",
                &format!("{env} {program} -p {project} -f {file} {args}"),
            ],
            "",
        )
    };
    let played = (|| {
        compose("up --detach --scale node=5")?;
        let begun = Instant::now();
        let wait = "exec -T node nodosum wait --members 5 --connected 4 --timeout 20s";
        compose(wait)?;
        let first = begun.elapsed().as_secs_f64();
        let begun = Instant::now();
        compose("down")?;
        let down = begun.elapsed().as_secs_f64();
        compose("up --detach --scale node=5")?;
        compose(wait)?;
        compose("up --detach --scale node=8")?;
        compose("exec -T node nodosum wait --members 8 --connected 7 --timeout 20s")?;
        Ok(format!(
            "five joined in {first:.1} s, ended in {down:.1} s, came back and grew to eight"
        ))
    })();
    let removed = compose("down --volumes");
    played.and_then(|told| removed.map(|_| told))
}
