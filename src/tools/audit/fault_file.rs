//! The file of `audit --out`, which gets one line of JSON for each fault.

use std::{
    fs::File,
    io::{BufWriter, Write as _},
    path::PathBuf,
};

use anyhow::Context as _;

use super::report::examples::Example;
use crate::{
    base::error::{Exit, Stop},
    stop,
};

pub struct FaultFile {
    file: Option<(PathBuf, BufWriter<File>)>,
}

impl FaultFile {
    pub fn create(path: Option<PathBuf>) -> Result<FaultFile, Stop> {
        let create = |path: PathBuf| match File::create(&path) {
            Ok(file) => Ok((path, BufWriter::new(file))),
            Err(error) => Err(stop!(
                Exit::Usage,
                "--out: cannot create {}: {error}",
                path.display()
            )),
        };
        Ok(FaultFile {
            file: path.map(create).transpose()?,
        })
    }

    pub fn flush(self) -> anyhow::Result<()> {
        let Some((path, mut file)) = self.file else {
            return Ok(());
        };
        file.flush()
            .with_context(|| format!("write {}", path.display()))
    }

    pub fn write(&mut self, example: &Example) -> anyhow::Result<()> {
        let Some((path, file)) = &mut self.file else {
            return Ok(());
        };
        let line = serde_json::to_string(example)?;
        writeln!(file, "{line}").with_context(|| format!("write {}", path.display()))
    }
}
