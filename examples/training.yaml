# A PyTorch Job that trains from an existing bucket, whose objects are `images/DIGIT/NAME.rgb`, each with
# 192 by 192 raw pixels. It needs metaservers, and the Secret `datasets-keys` beside the Job (docs/import-export.md).
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: datasets, namespace: curve}
spec:
  cluster: demo
  cache:
    pool: {name: default, size: 256Mi}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: datasets}
provisioner: file.csi.curve.io
parameters: {cluster: curve/demo, fileSystem: datasets}
---
apiVersion: curve.io/v1alpha1
kind: CurveImport
metadata: {name: images}
spec:
  fileSystem: curve/datasets
  s3: {bucket: raw, prefix: images, endpoint: "https://minio.example.com", credentialsSecret: datasets-keys}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: images}
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: datasets
  resources: {requests: {storage: 1Gi}}
  dataSourceRef: {apiGroup: curve.io, kind: CurveImport, name: images}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: checkpoints}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: datasets
  resources: {requests: {storage: 128Mi}}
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
      - {name: checkpoints, persistentVolumeClaim: {claimName: checkpoints}}
      # The loader's workers pass batches through shared memory.
      - {name: shm, emptyDir: {medium: Memory}}
      containers:
      - name: train
        image: pytorch/pytorch:latest
        volumeMounts:
        - {name: images, mountPath: /data}
        - {name: checkpoints, mountPath: /checkpoints}
        - {name: shm, mountPath: /dev/shm}
        command: [python, -u, -c]
        args:
        - |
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

          images = Images(Path("/data"))
          loader = DataLoader(images, batch_size=64, shuffle=True, num_workers=8, multiprocessing_context="fork")
          model = torch.nn.Linear(PIXELS, 10)
          optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
          for epoch in range(3):
              began = time.monotonic()
              for pixels, labels in loader:
                  optimizer.zero_grad()
                  torch.nn.functional.cross_entropy(model(pixels / 255), labels).backward()
                  optimizer.step()
              print(f"epoch {epoch}: {len(images) / (time.monotonic() - began):.0f} files/s")
              torch.save(model.state_dict(), "/checkpoints/partial")
              Path("/checkpoints/partial").rename("/checkpoints/model.pt")
