"""etcd's file formats, for migration from and to etcd."""
