//! The random operations of one turn in a tree. Each changes the model before its call, so that the
//! model also covers a call that a crash interrupts.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use curve_api::file::INLINE_LEN_MAX;
use curve_api::proto::{CopyRange, RenameFile, SetAttributes};
use curve_fs::{Position, WriteMode};
use curve_testbed::network;
use curve_types::Ino;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Project;
use super::model::{Inode, NEW, PERMISSIONS, check_mixture};
use crate::files::agent::Program;
use crate::files::calls::{File, Name, errno};
use crate::files::features::Trash;
use crate::files::world::{ACROSS_PARTITIONS, ORPHAN_READS, SHARED_COPIES, pattern};

/// Few names and directories, so that operations meet each other's files.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const DIRECTORIES_MAX: usize = 4;
/// Files that a program keeps open between its turns.
const KEPT_OPEN_MAX: usize = 3;
const PART_LEN: usize = 4 << 20;

pub struct OpenFile {
    pub file: File,
    /// The root of its tree, and the generation of the model that has it.
    tree: (Ino, u64),
    is_dirty: bool,
    /// `Inode::changes`, as far as this program has made them. If other programs have changed the
    /// file while it was open, reads may be stale.
    changes: u64,
}

pub struct Visit<'a> {
    pub program: &'a mut Program,
    pub project: &'a mut Project,
    pub open: &'a mut Vec<OpenFile>,
}

/// Steps that all operations share.
impl Visit<'_> {
    pub async fn run(&mut self) -> Result<()> {
        // A run of changes in one directory gets a delegation.
        let directory = self.pick(true).await?.context("the root is missing")?;
        for _ in 0..self.program.rng.random_range(1..14) {
            let stays = self.program.rng.random_bool(0.8) && *self.inode(directory).has_name.get();
            let directory =
                if stays { directory } else { self.pick(true).await?.unwrap_or(directory) };
            self.operate(directory).await?;
            self.check_doubt()?;
        }
        self.close_files().await
    }

    async fn operate(&mut self, directory: Ino) -> Result<()> {
        let choice = self.program.rng.random_range(0..100);
        let open = self.pick_open();
        match (choice, open) {
            (0..20, _) => self.open_or_create(directory).await,
            (20..25, _) => self.extract(directory).await,
            (25..29, _) => self.mkdir(directory).await,
            (29..37, _) => self.remove(directory).await,
            (37..45, _) => self.rename(directory).await,
            (45..48, _) => self.link(directory).await,
            (48..52, _) => self.list(directory).await,
            (52..58, _) => self.change_attributes().await,
            (58..60, _) => self.fsync(directory).await,
            (60..64, _) | (_, None) => self.stat().await,
            (64..77, Some(open)) => self.write(open).await,
            (77..88, Some(open)) => self.read(open).await,
            (88..92, Some(open)) => self.copy(open).await,
            (92..97, Some(open)) => self.cut(open).await,
            (_, Some(open)) => self.fsync(self.open[open].file.ino).await,
        }
    }

    fn node(&self) -> network::Name {
        self.program.mount.node
    }

    fn inode(&mut self, ino: Ino) -> &mut Inode {
        self.project.model.inode(ino)
    }

    fn tree(&self) -> (Ino, u64) {
        (self.project.model.root, self.project.generation)
    }

    /// A random directory or file. As in the kernel, a mount learns an inode's number from a path.
    async fn pick(&mut self, is_directory: bool) -> Result<Option<Ino>> {
        let named = self.project.model.named(is_directory);
        let Some(&ino) = named.choose(&mut self.program.rng) else { return Ok(None) };
        let mount = (self.node(), self.program.mount.since);
        if !self.inode(ino).known_to.contains(&mount) {
            for (directory, name) in self.project.model.path(ino) {
                self.check_name(directory, &name).await?;
            }
            self.inode(ino).known_to.push(mount);
        }
        Ok(Some(ino))
    }

    /// The index of an open file of this tree.
    fn pick_open(&mut self) -> Option<usize> {
        let own = (0..self.open.len()).filter(|index| self.open[*index].tree == self.tree());
        Vec::from_iter(own).choose(&mut self.program.rng).copied()
    }

    fn check_doubt(&self) -> Result<()> {
        ensure!(!self.project.is_in_doubt(&self.program.world), "the tree is in doubt");
        Ok(())
    }

    fn begin_change(&mut self) -> Result<()> {
        self.check_doubt()?;
        self.project.changing = Some(self.program.mount.clone());
        Ok(())
    }

    fn end_change(&mut self) -> Result<()> {
        self.check_doubt()?;
        self.project.changing = None;
        Ok(())
    }

    /// Looks up a random name, as the kernel does before each change of one.
    async fn look_up(&mut self, directory: Ino) -> Result<(Name, Option<Ino>)> {
        let name = Name::from(*NAMES.choose(&mut self.program.rng).expect("not empty"));
        let found = self.check_name(directory, &name).await?;
        Ok((name, found))
    }

    async fn check_name(&mut self, directory: Ino, name: &Name) -> Result<Option<Ino>> {
        let found = self.program.mount.look_up(directory, name).await?;
        let found = found.map(|attributes| Ino(attributes.ino));
        let expected = self.project.model.target(directory, name);
        ensure!(found == expected, "{directory}/{name:?} is {found:?}, not {expected:?}");
        if found.is_some_and(|ino| ino.partition() != directory.partition()) {
            self.program.world.tally.count(ACROSS_PARTITIONS);
        }
        Ok(found)
    }

    /// Closes the written files of this tree, and keeps a few of its files open.
    pub async fn close_files(&mut self) -> Result<()> {
        let mut result = Ok(());
        for index in (0..self.open.len()).rev() {
            if self.open[index].tree.0 != self.tree().0 {
                continue;
            }
            if self.open[index].is_dirty {
                result = result.and(self.flush(index).await);
            }
            let is_kept = self.open.len() <= KEPT_OPEN_MAX
                && self.open[index].tree == self.tree()
                && !self.project.may_refuse(&self.program.world)
                && !self.project.is_in_doubt(&self.program.world)
                && self.program.rng.random_bool(0.6);
            if !is_kept {
                result = result.and(self.program.mount.release(self.open.remove(index).file).await);
            }
        }
        result
    }

    async fn flush(&mut self, index: usize) -> Result<()> {
        let file = self.open[index].file;
        self.open[index].is_dirty = false;
        let interrupted = self.project.changing.replace(self.program.mount.clone());
        self.program.mount.flush(file).await?;
        self.check_doubt()?;
        if interrupted.is_none() {
            self.project.changing = None;
            if !self.program.mount.has_writeback {
                let node = self.node();
                self.inode(file.ino).content.sync(node);
            }
        }
        Ok(())
    }

    async fn fsync(&mut self, ino: Ino) -> Result<()> {
        self.begin_change()?;
        self.program.mount.fsync(ino).await?;
        self.end_change()?;
        let node = self.node();
        self.project.model.sync(ino, node);
        Ok(())
    }
}

fn expect_not_empty(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if errno(&error) == Some(libc::ENOTEMPTY) => Ok(()),
        Ok(()) => bail!("a directory with entries was removed"),
        failed => failed,
    }
}

/// Names and attributes.
impl Visit<'_> {
    async fn open_or_create(&mut self, directory: Ino) -> Result<()> {
        let (name, found) = self.look_up(directory).await?;
        if found.is_some_and(|ino| self.inode(ino).is_directory) {
            return Ok(());
        }
        let index = self.open_name(directory, &name, found).await?;
        match self.program.rng.random_bool(if found.is_none() { 0.9 } else { 0.4 }) {
            true => self.write(index).await,
            false => self.read(index).await,
        }
    }

    /// Writes a new file that is too large to be inline, sets its attributes and closes it, as `tar`
    /// does.
    async fn extract(&mut self, directory: Ino) -> Result<()> {
        let (name, None) = self.look_up(directory).await? else { return Ok(()) };
        let index = self.open_name(directory, &name, None).await?;
        let file = self.begin_write(index).await?;
        let len = self.program.rng.random_range(INLINE_LEN_MAX + 1..2 * INLINE_LEN_MAX);
        let (data, node) = (pattern(self.program.rng.random(), len), self.node());
        self.inode(file.ino).write(0, &data, node);
        self.program.mount.write(file, Position::Offset(0), data).await?;
        self.end_change()?;
        for _ in 0..self.program.rng.random_range(0..3) {
            self.change_attributes_of(file.ino).await?;
        }
        self.flush(index).await
    }

    /// Opens the file that was `found`, or creates one. Returns its index.
    async fn open_name(
        &mut self,
        directory: Ino,
        name: &Name,
        found: Option<Ino>,
    ) -> Result<usize> {
        let file = match found {
            Some(ino) => self.program.mount.open(ino).await?,
            None => {
                self.begin_change()?;
                let node = self.node();
                self.project.model.set_targets(&[(directory, name, Some(NEW))], node);
                let file = self.program.mount.create(directory, name).await?;
                self.project.model.add((directory, name), file.ino, false)?;
                file
            }
        };
        let changes = self.inode(file.ino).changes;
        self.open.push(OpenFile { file, tree: self.tree(), is_dirty: found.is_none(), changes });
        self.end_change()?;
        Ok(self.open.len() - 1)
    }

    async fn mkdir(&mut self, directory: Ino) -> Result<()> {
        let (name, found) = self.look_up(directory).await?;
        if found.is_some() || self.project.model.named(true).len() >= DIRECTORIES_MAX {
            return Ok(());
        }
        self.begin_change()?;
        let node = self.node();
        self.project.model.set_targets(&[(directory, &name, Some(NEW))], node);
        let ino = self.program.mount.mkdir(directory, &name).await?;
        self.project.model.add((directory, &name), ino, true)?;
        self.end_change()
    }

    async fn remove(&mut self, directory: Ino) -> Result<()> {
        let (name, Some(ino)) = self.look_up(directory).await? else { return Ok(()) };
        let is_directory = self.inode(ino).is_directory;
        self.begin_change()?;
        if self.inode(ino).names().is_empty() {
            let node = self.node();
            self.project.model.set_targets(&[(directory, &name, None)], node);
            self.program.mount.remove(directory, &name, is_directory).await?;
        } else {
            expect_not_empty(self.program.mount.remove(directory, &name, true).await)?;
        }
        self.end_change()
    }

    async fn rename(&mut self, from: Ino) -> Result<()> {
        let (name, Some(ino)) = self.look_up(from).await? else { return Ok(()) };
        let to =
            if self.program.rng.random() { from } else { self.pick(true).await?.unwrap_or(from) };
        let (new_name, replaced) = self.look_up(to).await?;
        let exchange = replaced.is_some() && self.program.rng.random_bool(0.3);
        let model = &mut self.project.model;
        // The kernel answers these itself.
        let is_refused = model.is_within(to, ino)
            || replaced.is_some_and(|other| {
                let is_other_kind =
                    model.inode(other).is_directory != model.inode(ino).is_directory;
                other == ino || model.is_within(from, other) || is_other_kind && !exchange
            });
        if is_refused {
            return Ok(());
        }
        let args = RenameFile {
            parent: from.0,
            name: name.clone(),
            new_parent: to.0,
            new_name: new_name.clone(),
            exchange,
            ..RenameFile::default()
        };
        self.begin_change()?;
        if !exchange && replaced.is_some_and(|other| !self.inode(other).names().is_empty()) {
            expect_not_empty(self.program.mount.rename(args).await)?;
            return self.end_change();
        }
        let changes = [(from, &name, replaced.filter(|_| exchange)), (to, &new_name, Some(ino))];
        let node = self.node();
        self.project.model.set_targets(&changes, node);
        self.program.mount.rename(args).await?;
        self.end_change()
    }

    async fn link(&mut self, directory: Ino) -> Result<()> {
        let Some(ino) = self.pick(false).await? else { return Ok(()) };
        let (name, None) = self.look_up(directory).await? else { return Ok(()) };
        self.check_attributes(ino).await?;
        self.begin_change()?;
        let node = self.node();
        self.project.model.set_targets(&[(directory, &name, Some(ino))], node);
        self.program.mount.link(ino, directory, &name).await?;
        self.end_change()
    }

    async fn list(&mut self, directory: Ino) -> Result<()> {
        let found = self.program.mount.list(directory, self.program.rng.random_range(1..7)).await?;
        let expected = self.inode(directory).names();
        ensure!(found == expected, "{directory} lists {found:?}, not {expected:?}");
        Ok(())
    }

    async fn stat(&mut self) -> Result<()> {
        let Some(ino) = self.pick(false).await? else { return Ok(()) };
        self.check_attributes(ino).await?;
        let xattr = self.program.mount.xattr(ino).await?;
        ensure!(xattr == *self.inode(ino).xattr.get(), "the xattr of {ino} is {xattr:?}");
        Ok(())
    }

    async fn check_attributes(&mut self, ino: Ino) -> Result<()> {
        let found = self.program.mount.stat(ino).await?;
        self.check_doubt()?;
        let world = self.program.world.clone();
        let links = self.project.model.links(ino);
        // A write that is buffered while the agent restarts counts from the restart.
        let has_exact_times =
            !world.has_clock_jumped() && self.project.users.iter().all(|it| it.agents.get() == 1);
        let inode = self.inode(ino);
        let size = inode.content.get().len() as u64;
        ensure!(found.size == size, "{found:?} should have {size} bytes");
        let permissions = *inode.permissions.get();
        ensure!(
            found.mode & PERMISSIONS == permissions,
            "{found:?} should have mode {permissions}"
        );
        let has_trash = world.features.trash != Trash::Off;
        // An open file keeps its last name until the removal is written back.
        let is_unlink_queued = links == 0 && found.links == 1;
        ensure!(
            found.links == links || has_trash && found.links > links || is_unlink_queued,
            "{found:?} has {links} names"
        );
        if has_exact_times {
            let mtime = *inode.mtime.get_or_insert(found.modified_ns);
            ensure!(found.modified_ns == mtime, "{found:?} should have mtime {mtime}");
        } else {
            inode.mtime = None;
        }
        Ok(())
    }

    async fn change_attributes(&mut self) -> Result<()> {
        let Some(ino) = self.pick(false).await? else { return Ok(()) };
        self.change_attributes_of(ino).await
    }

    async fn change_attributes_of(&mut self, ino: Ino) -> Result<()> {
        self.check_attributes(ino).await?;
        self.begin_change()?;
        let node = self.node();
        let value: u32 = self.program.rng.random();
        let mut args = SetAttributes { ino: ino.0, ..SetAttributes::default() };
        match value % 3 {
            0 => {
                args.permissions = Some(value >> 8 & 0o777);
                self.inode(ino).permissions.set(value >> 8 & 0o777, node);
            }
            1 => {
                args.modified_ns = Some(i64::from(value) << 24);
                self.inode(ino).mtime = args.modified_ns;
            }
            _ => {
                let xattr = Bytes::from(value.to_string());
                self.inode(ino).xattr.set(Some(xattr.clone()), node);
                self.program.mount.set_xattr(ino, xattr).await?;
                self.inode(ino).xattr.sync(node);
                return self.end_change();
            }
        }
        self.program.mount.set_attributes(args).await?;
        self.end_change()
    }
}

/// The data of open files, given by their index.
impl Visit<'_> {
    fn pick_len(&mut self) -> usize {
        let rng = &mut self.program.rng;
        match rng.random_range(0..10) {
            0..6 => rng.random_range(1..2000),
            6..8 => rng.random_range(INLINE_LEN_MAX - 4200..INLINE_LEN_MAX + 100),
            _ => rng.random_range(1..2 * INLINE_LEN_MAX),
        }
    }

    fn pick_offset(&mut self, ino: Ino) -> usize {
        let size = self.inode(ino).content.get().len();
        let is_large = self.program.world.features.has_large_files && !self.project.has_tight_quota;
        let rng = &mut self.program.rng;
        match rng.random_range(0..20) {
            0 if is_large => PART_LEN - rng.random_range(0..INLINE_LEN_MAX),
            0..5 => 0,
            5..10 => size,
            _ => {
                size.saturating_sub(rng.random_range(0..2 * INLINE_LEN_MAX))
                    + rng.random_range(0..9000)
            }
        }
    }

    /// Begins a change of the content, and returns the file.
    async fn begin_write(&mut self, index: usize) -> Result<File> {
        let file = self.open[index].file;
        if self.open[index].changes != self.inode(file.ino).changes {
            self.check_attributes(file.ino).await?;
        }
        self.begin_change()?;
        self.open[index].is_dirty = true;
        self.open[index].changes += 1;
        Ok(file)
    }

    async fn write(&mut self, index: usize) -> Result<()> {
        let file = self.begin_write(index).await?;
        let data = pattern(self.program.rng.random(), self.pick_len());
        let (position, at) = match self.program.rng.random_bool(0.3) {
            true => (Position::Append, self.inode(file.ino).content.get().len()),
            false => {
                let at = self.pick_offset(file.ino);
                (Position::Offset(at as u64), at)
            }
        };
        let is_direct = self.program.rng.random_bool(0.15);
        let mode = if is_direct { WriteMode::Direct } else { WriteMode::Buffered };
        let node = self.node();
        self.inode(file.ino).write(at, &data, node);
        self.program.mount.write_as(file, position, data, mode).await?;
        self.end_change()?;
        // An earlier write may have been refused, which only `close` or `fsync` reports.
        if is_direct && !self.project.may_refuse(&self.program.world) {
            self.inode(file.ino).content.sync(node);
        }
        Ok(())
    }

    async fn read(&mut self, index: usize) -> Result<()> {
        let OpenFile { file, changes, .. } = self.open[index];
        let at = self.pick_offset(file.ino).saturating_sub(INLINE_LEN_MAX);
        let len = 3 * INLINE_LEN_MAX;
        let found = self.program.mount.read(file, at as u64, len as u32).await?;
        if !*self.inode(file.ino).has_name.get() {
            self.program.world.tally.count(ORPHAN_READS);
        }
        let expected = self.inode(file.ino).read(at, len);
        if changes == self.inode(file.ino).changes && found != expected {
            check_mixture(&found, &[expected])
                .with_context(|| format!("read at {at} of {}", file.ino))?;
        }
        Ok(())
    }

    /// Truncates the file, or punches a hole.
    async fn cut(&mut self, index: usize) -> Result<()> {
        let file = self.begin_write(index).await?;
        let at = self.pick_offset(file.ino);
        let mut content = self.inode(file.ino).content.get().to_vec();
        let node = self.node();
        if self.program.rng.random_bool(0.7) {
            content.resize(at, 0);
            self.inode(file.ino).set_content(content, node);
            let args =
                SetAttributes { ino: file.ino.0, size: Some(at as u64), ..Default::default() };
            self.program.mount.set_attributes(args).await?;
        } else {
            let len = self.pick_len();
            content.iter_mut().skip(at).take(len).for_each(|byte| *byte = 0);
            self.inode(file.ino).set_content(content, node);
            self.program.mount.punch_hole(file, at as u64, len as u64).await?;
        }
        self.end_change()
    }

    /// `copy_file_range` from another file, which the program opens for that.
    async fn copy(&mut self, index: usize) -> Result<()> {
        let target = self.open[index].file.ino;
        let Some(ino) = self.pick(false).await?.filter(|ino| *ino != target) else { return Ok(()) };
        let file = self.program.mount.open(ino).await?;
        let changes = self.inode(ino).changes;
        self.open.push(OpenFile { file, tree: self.tree(), is_dirty: false, changes });
        if self.project.may_refuse(&self.program.world) {
            self.fsync(ino).await?;
        }
        let mut at = self.pick_offset(ino).saturating_sub(2 * INLINE_LEN_MAX);
        let mut data = self.inode(ino).read(at, 4 * INLINE_LEN_MAX);
        if data.is_empty() {
            return Ok(());
        }
        let file = self.begin_write(index).await?;
        let mut new_at = self.pick_offset(target);
        let node = self.node();
        self.inode(target).write(new_at, &data, node);
        while !data.is_empty() {
            let len = data.len() as u64;
            let args = CopyRange {
                ino: ino.0,
                at: at as u64,
                new_ino: target.0,
                new_at: new_at as u64,
                len,
            };
            let copied = self.program.mount.copy_range(args).await? as usize;
            if copied == 0 {
                self.program.mount.write(file, Position::Offset(new_at as u64), data).await?;
                break;
            }
            self.program.world.tally.count(SHARED_COPIES);
            data = data.slice(copied..);
            at += copied;
            new_at += copied;
        }
        self.end_change()
    }
}
