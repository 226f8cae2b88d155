//! What disks, buckets, caches and backups reveal of encrypted data, and how another cluster or
//! another program reads it with the master key.

use anyhow::{Result, ensure};
use curve_e2e::iscsi::{gateway, url};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_server::{self, KEYS, S3Server};

const ADDRESS: &str = "127.0.0.1:19320";

/// `marked PATH SIZE` prints the marker of one path of the data, which contains `$KIND`.
const FUNCTIONS: &str = r#"
    marked() { yes "MARKER-$KIND-$1." | head -c $2; }
    files="--bucket files --endpoint http://$ADDRESS"; backups="--bucket backups --endpoint http://$ADDRESS"
    nbd="nbd+unix:///?socket=$PWD/$KIND.sock"
"#;

const CREATE: &str = r#"
    $CURVE volume create $KIND --size 16Mi $FLAG
    $CURVE fs create $KIND-pool $FLAG; $CURVE fs create $KIND-bucket $FLAG $files
    $CURVE fs cache set $KIND-bucket --pool default --size 32Mi
"#;

/// The pool's file has a full block, whose ciphertext is longer than a chunk.
const WRITE: &str = r#"
    marked volume 1M >$KIND.image; nbdcopy --flush $KIND.image $nbd
    marked pool 5M >pool/large; marked inline 900 >pool/small; marked append 300 >>pool/small
    marked object 5M >bucket/large; marked copy 900 >bucket/small
    $CURVE fs cache warm $KIND-bucket /large; $CURVE fs warmup bucket
    $CURVE fs metadata-copies $KIND-bucket --now
    $CURVE volume backup $KIND $backups; $CURVE backup create $KIND-pool $backups
"#;

/// Prints each place with each marker in it, also inside gzip streams.
const SEARCH: &str = r#"
$CURVE cluster save state >/dev/null; python3 - <<'END'
import os, re, zlib
secrets = [open(f"playground/tls/{name}.key", "rb").read().strip() for name in ("cluster", "master")]
secrets += [bytes.fromhex(key.decode()) for key in secrets] + [os.environb[b"AWS_SECRET_ACCESS_KEY"]]
def written(path):
    with open(path, "rb") as file:
        # Read-ahead would make preallocated ranges count as data.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        start = 0
        while True:
            try: start = os.lseek(file.fileno(), start, os.SEEK_DATA)
            except OSError: return
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            yield os.pread(file.fileno(), end - start, start)
            start = end
def inflated(data):
    for found in re.finditer(b"\x1f\x8b\x08\x00", data):
        try: yield zlib.decompressobj(31).decompress(data[found.start():][:1 << 22])
        except zlib.error: pass
# A checksum inside a marker can look like the end of another one, so only known paths count.
marker = rb"MARKER-(secret|plain-(?:volume|pool|inline|append|object|copy))"
found = set()
for place in "playground", "buckets/files", "buckets/backups", "cache", "state":
    paths = [os.path.join(at, name) for at, _, names in os.walk(place) for name in names] or [place]
    for path in filter(lambda path: "/tls/" not in path and os.path.isfile(path), paths):
        for data in written(path):
            for text in data, *inflated(data):
                found |= {f"{place} {it.decode()}" for it in set(re.findall(marker, text))}
                found |= {f"{path} key-{n}" for n, secret in enumerate(secrets) if secret in text}
print(*sorted(found), sep="\n")
END
"#;

/// An object's marker is on the disks only through the shared cache. A backup compresses the appended one.
const VISIBLE: &str = "buckets/backups plain-inline
buckets/backups plain-pool
buckets/backups plain-volume
buckets/files plain-copy
buckets/files plain-object
cache plain-object
playground plain-append
playground plain-copy
playground plain-inline
playground plain-object
playground plain-pool
playground plain-volume";

/// Written from the `FORMAT.md` of `crypto`, `bucket` and `backup`.
const DECRYPT: &str = r#"
/usr/bin/python3 - <<'END'
import glob, gzip, mmap, os
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
def read(pattern): return open(glob.glob(pattern)[0], "rb").read()
def derive(key, info, length=32): return HKDF(SHA256(), length, None, info).derive(key)
def pieces(data, length): return [data[at:at + length] for at in range(0, len(data), length)]
def decrypt(key, context, data):
    return b"".join(
        AESGCM(derive(key, b"curve gcm" + unit[:12])).decrypt(unit[12:24], unit[24:], n.to_bytes(8, "little") + context)
        for n, unit in enumerate(pieces(data, 4096)))
def varint(data):
    length = next(n for n, byte in enumerate(data, 1) if byte < 128)
    return sum((byte & 127) << 7 * n for n, byte in enumerate(data[:length])), data[length:]
def field(number, data):
    while True:
        tag, data = varint(data)
        value, data = (8, data) if tag & 7 == 1 else varint(data)
        if tag >> 3 == number: return data[:value]
        if tag & 7: data = data[value:]
master = bytes.fromhex(read("playground/tls/master.key").decode())
def unwrap(wrapped): return decrypt(master, b"Sdata key", field(3, wrapped))[:32]

key = unwrap(read("buckets/backups/secret/_keys/*")[12:-32])
def xts(sector): return Cipher(algorithms.AES(derive(key, b"curve xts", 64)), modes.XTS(sector.to_bytes(16, "little")))
image = read("secret.image")
start = xts(8).encryptor().update(image[4096:4608])
with open("playground/chunkserver-0/device", "rb") as file:
    device = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    at = device.find(start)
    block = [xts(n).decryptor().update(sector) for n, sector in enumerate(pieces(device[at:at + 4096], 512), 8)]
assert b"".join(block) == image[4096:8192]

origin = "buckets/files/" + os.environ["ORIGIN"]
key = unwrap(field(12, gzip.decompress(read(origin + "/metadata/copies/*")[44:])))
path = max(glob.glob(origin + "/??/*/*"), key=os.path.getsize)
stored = b"".join(unit[:-4] for unit in pieces(read(path), 65540))
plain = decrypt(key, b"B" + int(os.path.basename(path)).to_bytes(8, "little"), stored)
assert plain.count(b"MARKER-secret-object.\n") > 10000
END
"#;

/// Every change is made to a local image too. The last write of zeroes is data, and not a hole.
const USE_VOLUME: &str = r#"
    truncate -s 16M secret.image
    for target in secret.image $nbd; do
        qemu-io -f raw $target -c 'write -P 1 512 512' -c 'write -P 2 5000 7' -c 'write -P 3 4094k 9k' \
            -c 'write -z -u 64k 128k' -c 'write -z 301k 1k' -c 'write -P 4 8M 1M' -c 'write -P 0 8M 4k'
    done
    qemu-io -f raw $nbd -c 'write -P 5 12M 1M' -c 'discard 12M 1M' -c flush; nbdcopy $nbd - | cmp - secret.image
    $CURVE volume snapshot create secret@one; qemu-io -f raw $nbd -c 'write -P 9 0 4k'
    $CURVE volume create data --from secret@one; $CURVE volume resize data --size 32Mi
    holds '.encrypted' volume show data; holds '.encrypted == false' volume show plain
"#;

const USE_ISCSI: &str = r#"
    truncate -s 32M secret.image
    for target in secret.image $ISCSI; do qemu-io -f raw $target -c 'write -P 6 20992 512'; done
    qemu-img compare -f raw -F raw secret.image $ISCSI; $CURVE volume backup data $backups
"#;

/// The old master key is discarded, although the backups to be restored were made with it.
const ROTATE: &str = r#"
    key=playground/tls/master.key; old=$($CURVE keys -o json | jq .master_key)
    head -c 32 /dev/urandom | base64 >new.key; cat new.key $key >both.key; mv both.key $key
    soon holds ".master_key != $old and any(.master_keys[]; .name == $old and .volumes == 0)" keys; mv new.key $key
    $CURVE volume backup secret $backups; $CURVE fs metadata-copies secret-bucket --now
"#;

/// The new cluster starts with a master key of its own.
const RESTORE: &str = r#"
    refused 'is missing from' $CURVE volume restore data $backups; holds '. == []' volume list
    refused 'is missing from' $CURVE fs restore secret-bucket --take-over $files; holds '. == []' fs list
    cat lost/tls/master.key >>playground/tls/master.key
    $CURVE volume restore data --name secret $backups; holds '.encrypted' volume show secret
    $CURVE fs restore secret-bucket --take-over $files
    $CURVE backup restore secret-pool secret-bucket/restored $backups
"#;

const COMPARE: &str = r#"
    nbdcopy $nbd - | cmp - secret.image
    marked object 5M | cmp - bucket/large; marked copy 900 | cmp - bucket/small
    marked pool 5M | cmp - bucket/restored/large
    (marked inline 900; marked append 300) | cmp - bucket/restored/small
    $CURVE fs check secret-bucket
"#;

struct Site {
    directory: Directory,
    server: S3Server,
}

impl Site {
    /// `kind` is `plain` or `secret`.
    fn bash(&self, kind: &str, script: &str) -> Result<String> {
        let keys = s3_server::env(KEYS).map(|(name, value)| format!("export {name}='{value}'\n"));
        let flag = if kind == "secret" { "--encrypted" } else { "" };
        let (keys, address, iscsi) = (keys.concat(), &self.server.address, url(3260));
        self.directory.bash(&format!(
            "{keys}KIND={kind} FLAG={flag} ADDRESS={address} ISCSI={iscsi}{FUNCTIONS}{script}"
        ))
    }

    fn mount(&self, playground: &Playground, kind: &str, store: &str) -> Result<Mount> {
        let (name, at) = (format!("{kind}-{store}"), self.directory.path.join(store));
        let cache = self.directory.path.join("cache").join(&name).display().to_string();
        let options: &[&str] = if store == "bucket" { &["--cache-dir", &cache] } else { &[] };
        Mount::with_options(playground, &name, at, options)
    }

    /// Runs a script while the volume is exported and the file systems in `stores` are mounted.
    fn attached(
        &self,
        playground: &Playground,
        kind: &str,
        stores: &[&str],
        script: &str,
    ) -> Result<()> {
        let mut export =
            playground.export(kind, &self.directory.path.join(format!("{kind}.sock")))?;
        let mounts = stores.iter().map(|store| self.mount(playground, kind, store));
        let mounts = mounts.collect::<Result<Vec<_>>>()?;
        self.bash(kind, script)?;
        mounts.into_iter().try_for_each(Mount::unmount)?;
        export.stop()
    }
}

#[test]
fn encrypted_data_is_stored_nowhere_in_plain_text_and_opens_with_the_master_key() -> Result<()> {
    let directory = Directory::create("at-rest")?;
    let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    ["files", "backups"].into_iter().try_for_each(|name| server.make_bucket(name))?;
    let site = Site { directory, server };
    let playground = Playground::start_with_files(&site.directory)?;
    for kind in ["plain", "secret"] {
        site.bash(kind, CREATE)?;
        site.attached(&playground, kind, &["pool", "bucket"], WRITE)?;
    }
    let found = site.bash("secret", SEARCH)?;
    ensure!(found.trim() == VISIBLE, "these markers and keys are stored:\n{found}");
    let origin = "export ORIGIN=$($CURVE fs show secret-bucket -o json | jq -r '.[0].id')";
    site.bash("secret", &[origin, DECRYPT].concat())?;

    site.attached(&playground, "secret", &[], USE_VOLUME)?;
    let mut gateway = gateway(&site.directory, &playground, 3260, &[])?;
    site.bash("secret", USE_ISCSI)?;
    gateway.stop()?;

    site.bash("secret", ROTATE)?;
    playground.kill_all()?;
    site.bash("secret", "mkdir lost; mv playground/tls lost; rm -r playground cache")?;
    let playground = Playground::start_with_files(&site.directory)?;
    site.bash("secret", RESTORE)?;
    site.attached(&playground, "secret", &["bucket"], COMPARE)?;
    playground.stop()
}
