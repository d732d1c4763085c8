# Runs targets of the Makefile. The nightly and the weekly workflow call this for each of their jobs.
name: Long tests

on:
  workflow_call:
    inputs:
      targets:
        description: The targets and variables for make, separated by spaces.
        type: string
        required: true

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 350  # A hosted job may take six hours.
    env:
      REQUIRE_RELEASES: "yes"
      TARGETS: ${{ inputs.targets }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/tools
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          # The last version becomes the default. Old releases of Flink and of Kafka's client need 17.
          java-version: |
            17
            25
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - name: Install the version of Maven that the tests require
        env:
          MAVEN: 3.10.3
        run: |
          mvn -B -q dependency:unpack "-Dartifact=org.apache.maven:apache-maven:$MAVEN:tar.gz:bin" "-DoutputDirectory=$RUNNER_TEMP"
          echo "$RUNNER_TEMP/apache-maven-$MAVEN/bin" >> "$GITHUB_PATH"
      # The runner has Docker's own containerd and runc, whose package conflicts with Ubuntu's.
      - name: Install the programs that the rigs need, and those without which tests are skipped
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends \
            buildah conntrack containernetworking-plugins debootstrap gcc iproute2 iptables kcat nftables openssl \
            prometheus redis-server skopeo systemd-container util-linux
          command -v containerd || sudo apt-get install --yes --no-install-recommends containerd
          command -v runc || sudo apt-get install --yes --no-install-recommends runc
      # GitHub promises only 14 GB of free disk, and the Kubernetes rig alone takes 10 GB.
      - name: Make room for the Kubernetes rig
        if: ${{ startsWith(inputs.targets, 'kubernetes') }}
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Several suites need root for network namespaces, loop devices or containers.
      - name: Run the targets
        run: |
          read -ra targets <<< "$TARGETS"
          sudo git config --global --add safe.directory "$PWD"
          sudo --preserve-env=REQUIRE_RELEASES,JAVA_HOME env "PATH=$PATH" "JAVA17_HOME=$JAVA_HOME_17_X64" \
            make --keep-going "${targets[@]}"
