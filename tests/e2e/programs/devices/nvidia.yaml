---
# The structure that `nvidia-ctk cdi generate` produces, for a node with Fedora's library layout.
cdiVersion: 0.7.0
containerEdits:
  additionalGids:
  - 4242
  deviceNodes:
  - path: /dev/nvidia-uvm
  - path: /dev/nvidiactl
    major: 195
    minor: 255
    fileMode: 438
    permissions: rwm
  env:
  - NVIDIA_VISIBLE_DEVICES=void
  hooks:
  - args:
    - nvidia-cdi-hook
    - create-symlinks
    - --link
    - libcuda.so.1::/usr/lib64/libcuda.so
    - --link
    - ../libcuda.so.1::/usr/lib64/gbm/nvidia-drm_gbm.so
    env:
    - NVIDIA_CTK_DEBUG=false
    hookName: createContainer
    path: /mnt/nvidia-cdi-hook
  - args: [nvidia-cdi-hook, enable-cuda-compat, --host-driver-version=550.54.14]
    hookName: createContainer
    path: /mnt/nvidia-cdi-hook
  - args: [nvidia-ctk, hook, update-ldcache, --folder, /usr/lib64]
    hookName: createContainer
    path: /mnt/nvidia-cdi-hook
  - args: [nvidia-cdi-hook, disable-device-node-modification]
    hookName: createContainer
    path: /mnt/nvidia-cdi-hook
  - args: [nvidia-cdi-hook, update-application-profile]
    hookName: createContainer
    path: /mnt/nvidia-cdi-hook
  - args: [nvidia-cdi-hook, apply-cuda-memory-limits, --driver-root, "", --gpu-id, GPU-a0]
    hookName: createRuntime
    path: /mnt/nvidia-cdi-hook
  mounts:
  - containerPath: /run/nvidia-persistenced/socket
    hostPath: /run/nvidia-persistenced/socket
    options: [ro, nosuid, nodev, bind, noexec]
  - containerPath: /usr/bin/nvidia-smi
    hostPath: /mnt/nvidia-smi
    options: [ro, nosuid, nodev, rbind, rprivate]
  - containerPath: /usr/lib64/libcuda.so.550.54.14
    hostPath: /usr/lib64/libcuda.so.550.54.14
    options: [ro, nosuid, nodev, bind]
    type: bind
  - containerPath: /lib/firmware/nvidia/550.54.14/gsp_ga10x.bin
    hostPath: /mnt/firmware
    options: [ro, nosuid, nodev, bind]
devices:
- containerEdits:
    deviceNodes:
    - path: /dev/nvidia0
  name: "0"
- containerEdits:
    deviceNodes:
    - path: /dev/nvidia1
  name: "1"
- containerEdits:
    deviceNodes:
    - path: /dev/nvidia0
  name: GPU-a0
- containerEdits:
    deviceNodes:
    - path: /dev/nvidia0
    - path: /dev/nvidia1
  name: all
kind: nvidia.com/gpu
