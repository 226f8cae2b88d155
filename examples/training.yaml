# A PyTorch data loader that reads a data set in S3 through the shared cache. It needs metaservers,
# a pool `nvme`, and the Secret `datasets-keys` (docs/s3.md). The first run writes sample data.
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: datasets, namespace: curve}
spec:
  cluster: demo
  data:
    s3: {bucket: datasets, endpoint: "https://minio.example.com", credentialsSecret: datasets-keys}
  cache:
    pool: {name: nvme, size: 2Gi}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: datasets}
provisioner: file.csi.curve.io
parameters: {cluster: curve/demo, fileSystem: datasets}
mountOptions: [actimeo=60]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: images}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: datasets
  resources: {requests: {storage: 10Gi}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: train}
spec:
  template:
    spec:
      restartPolicy: Never
      volumes:
      - {name: images, persistentVolumeClaim: {claimName: images}}
      # The loader's workers pass batches through shared memory.
      - {name: shm, emptyDir: {medium: Memory}}
      containers:
      - name: train
        image: pytorch/pytorch:2.5.1-cuda12.4-cudnn9-runtime
        workingDir: /data
        volumeMounts:
        - {name: images, mountPath: /data}
        - {name: shm, mountPath: /dev/shm}
        command: [python, -u, -c]
        args:
        - |
          import os
          import time
          from pathlib import Path

          import torch
          from torch.utils.data import DataLoader, Dataset

          PIXELS = 3 * 192 * 192

          class Images(Dataset):
              def __init__(self, root: Path) -> None:
                  self.paths = sorted(root.glob("*/*.rgb"))

              def __len__(self) -> int:
                  return len(self.paths)

              def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
                  path = self.paths[index]
                  pixels = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8)
                  return pixels, int(path.parent.name)

          root = Path("train")
          if not root.exists():
              for n in range(2000):
                  path = Path(f"partial/{n % 10}/{n}.rgb")
                  path.parent.mkdir(parents=True, exist_ok=True)
                  path.write_bytes(os.urandom(PIXELS))
              Path("partial").rename(root)

          images = Images(root)
          loader = DataLoader(images, batch_size=64, shuffle=True, num_workers=8)
          model = torch.nn.Linear(PIXELS, 10)
          optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
          for epoch in range(3):
              began = time.monotonic()
              for pixels, labels in loader:
                  optimizer.zero_grad()
                  torch.nn.functional.cross_entropy(model(pixels / 255), labels).backward()
                  optimizer.step()
              print(f"epoch {epoch}: {len(images) / (time.monotonic() - began):.0f} files/s")
