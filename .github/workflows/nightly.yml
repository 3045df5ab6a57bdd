name: nightly
on:
  schedule:
    - cron: "17 4 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    uses: ./.github/workflows/privileged.yml
    with:
      command: ./scripts/test nightly
