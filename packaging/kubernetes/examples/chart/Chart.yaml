apiVersion: v2
name: cache
description: Redis with what charts commonly have, as a plain StatefulSet
version: 1.0.0
