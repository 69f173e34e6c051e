//! Loads the image of the Dockerfile into the test's own cluster, with the program that cargo has
//! built.
//!
//! No engine is there to build it. So `image-files` collects the files, as it does in the
//! Dockerfile, and the settings are read from the Dockerfile's last stage.

use std::{error::Error, fs, path::Path};

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::kubectl::{Outcome, run};

pub(crate) const NAME: &str = "nodosum:latest";

const DOCKERFILE: &str = include_str!("../../docs/deployment/Dockerfile");

pub(crate) fn load() -> Outcome<()> {
    // The cluster has its own /run, which vanishes with it.
    let (files, archive) = ("/run/cluster/image", "/run/cluster/image.tar");
    let program = env!("CARGO_BIN_EXE_nodosum");
    run("docs/deployment/image-files", &[program, files], "")?;
    write_archive(Path::new(files), Path::new(archive))
        .map_err(|error| format!("cannot write the image: {error}"))?;

    let import = ["--namespace=k8s.io", "images", "import", archive];
    run("ctr", &import, "")?;
    Ok(())
}

/// Writes two images of the same files, in the format of `docker save`. The second is the first
/// container of every pod, which only keeps the pod's network alive.
fn write_archive(files: &Path, path: &Path) -> Result<(), Box<dyn Error>> {
    let mut layer = tar::Builder::new(Vec::new());
    // containerd does not know the headers of sparse files.
    layer.sparse(false);
    layer.append_dir_all(".", files)?;
    let layer = layer.into_inner()?;
    let hash: String = digest(&SHA256, &layer)
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();

    let mut archive = tar::Builder::new(fs::File::create(path)?);
    append(&mut archive, "layer.tar", &layer)?;

    let sandbox = json!({ "Entrypoint": ["/bin/sh", "-c", "while sleep 3600; do :; done"] });
    let mut index = Vec::new();
    for (name, settings) in [(NAME, settings()?), ("sandbox:latest", sandbox)] {
        let config = json!({
            "os": "linux",
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "config": settings,
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{hash}")] },
        });
        let file = format!("config-{}.json", index.len());
        append(&mut archive, &file, config.to_string().as_bytes())?;
        index.push(json!({ "RepoTags": [name], "Config": file, "Layers": ["layer.tar"] }));
    }

    append(&mut archive, "manifest.json", &serde_json::to_vec(&index)?)?;
    Ok(archive.finish()?)
}

fn append(archive: &mut tar::Builder<fs::File>, name: &str, bytes: &[u8]) -> std::io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, name, bytes)
}

fn settings() -> Result<Value, Box<dyn Error>> {
    let (_, stage) = DOCKERFILE
        .split_once("\nFROM scratch\n")
        .ok_or("the Dockerfile has no last stage")?;

    let mut settings = json!({});
    for line in stage.replace("\\\n", " ").lines() {
        let (instruction, rest) = line.split_once(' ').unwrap_or_default();
        match instruction {
            "USER" => settings["User"] = json!(rest),
            "WORKDIR" => settings["WorkingDir"] = json!(rest),
            "STOPSIGNAL" => settings["StopSignal"] = json!(rest),
            "VOLUME" => settings["Volumes"] = json!({ rest: {} }),
            "ENV" => settings["Env"] = Value::from_iter(rest.split_whitespace()),
            "ENTRYPOINT" => settings["Entrypoint"] = serde_json::from_str(rest)?,
            "CMD" => settings["Cmd"] = serde_json::from_str(rest)?,
            // Kubernetes does not look at the last two.
            "" | "#" | "COPY" | "EXPOSE" | "HEALTHCHECK" => {}
            other => return Err(format!("the Dockerfile has an unknown {other}").into()),
        }
    }
    Ok(settings)
}
