//! Copies the owner, mode and ACLs of a directory, into the trash and back.

use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::mutation::{self, Kind};
use curve_api::file::query;
use curve_api::proto::{FileAttributes, FileName, MakeFile, SetAttributes, SetXattr};
use curve_types::Ino;

use super::MetadataSession;
use super::paths::child;
use crate::error::{FsError, if_exists};
use crate::request::Request;

const ACL_NAMES: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];

/// Everything that decides who may use a directory.
#[derive(PartialEq)]
pub struct Access {
    /// Includes the file type.
    mode: u32,
    uid: u32,
    gid: u32,
    acls: [Option<Bytes>; 2],
}

impl Access {
    pub async fn of(
        session: &MetadataSession,
        request: Request,
        file: &FileAttributes,
    ) -> Result<Self, FsError> {
        let (FileAttributes { ino, mode, uid, gid, has_xattrs, .. }, mut acls) =
            (*file, [None, None]);
        if has_xattrs {
            for (acl, name) in acls.iter_mut().zip(ACL_NAMES) {
                let get = query::Xattr(Ino(ino), name.into());
                *acl = match session.query(request, Ino(ino), get).await {
                    Err(FsError::Refused(libc::ENODATA)) => None,
                    reply => Some(reply?),
                };
            }
        }
        Ok(Self { mode, uid, gid, acls })
    }

    /// Whether all who may write here may also write in `other`.
    pub fn has_only_writers_of(&self, other: &Self) -> bool {
        let is_alike = (self.gid, &self.acls[0]) == (other.gid, &other.acls[0]);
        let group_fits =
            self.mode & libc::S_IWGRP == 0 || is_alike && other.mode & libc::S_IWGRP != 0;
        other.mode & libc::S_IWOTH != 0
            || [0, other.uid].contains(&self.uid) && group_fits && self.mode & libc::S_IWOTH == 0
    }

    pub async fn apply_to(
        &self,
        session: &Arc<MetadataSession>,
        request: Request,
        directory: FileAttributes,
    ) -> Result<FileAttributes, FsError> {
        let (old, ino) = (Self::of(session, request, &directory).await?, directory.ino);
        if old == *self {
            return Ok(directory);
        }
        for ((name, new), old) in
            ACL_NAMES.map(Bytes::from).into_iter().zip(self.acls.clone()).zip(old.acls)
        {
            let change = match new {
                _ if new == old => continue,
                Some(value) => Kind::SetXattr(SetXattr { ino, name, value, ..SetXattr::default() }),
                None => Kind::RemoveXattr(FileName { ino, name }),
            };
            session.mutate(request, Ino(ino), change).await?;
        }
        let (permissions, uid, gid) =
            (Some(self.mode & !libc::S_IFMT), Some(self.uid), Some(self.gid));
        let set = SetAttributes { ino, permissions, uid, gid, ..SetAttributes::default() };
        Ok(session.mutate(request, Ino(ino), mutation::SetAttributes(set)).await?.attributes)
    }

    /// Returns the entry of this name, or creates such a directory. With `for_trash`, that may
    /// exceed a limit on files a little.
    pub async fn ensure_directory(
        &self,
        session: &Arc<MetadataSession>,
        request: Request,
        parent: Ino,
        name: Bytes,
        for_trash: bool,
    ) -> Result<FileAttributes, FsError> {
        if let Some(found) = if_exists(child(session, request, parent, name.clone()).await)? {
            return Ok(found);
        }
        let Self { mode, uid, gid, .. } = *self;
        let make = MakeFile {
            parent: parent.0,
            name: name.clone(),
            mode,
            uid,
            gid,
            is_extended: true,
            for_trash,
            ..MakeFile::default()
        };
        match session.mutate(request, parent, mutation::Make(make)).await {
            Err(FsError::Refused(libc::EEXIST)) => child(session, request, parent, name).await,
            made => self.apply_to(session, request, made?).await,
        }
    }
}

/// Copies the extended attributes other than ACLs, and returns their names.
pub async fn copy_xattrs(
    session: &MetadataSession,
    request: Request,
    from: &FileAttributes,
    to: Ino,
) -> Result<Vec<Bytes>, FsError> {
    if !from.has_xattrs {
        return Ok(Vec::new());
    }
    let from = Ino(from.ino);
    let mut names = session.query(request, from, query::XattrNames(from)).await?;
    names.retain(|name| !ACL_NAMES.iter().any(|acl| name == acl));
    for name in names.clone() {
        let value = session.query(request, from, query::Xattr(from, name.clone())).await?;
        let set = SetXattr { ino: to.0, name, value, ..SetXattr::default() };
        session.mutate(request, to, Kind::SetXattr(set)).await?;
    }
    Ok(names)
}
