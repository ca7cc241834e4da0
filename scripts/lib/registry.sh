# shellcheck shell=bash
# A real schema registry, Apicurio, on loopback. It keeps schemas in memory only. Needs common.sh.

registry_version=2.3.1.Final

registry_fetch() {
  mkdir -p "$1"
  cd "$1" || return
  mvn -q -B -C dependency:copy "-Dartifact=io.apicurio:apicurio-registry-app:$registry_version:tar.gz:all" -DoutputDirectory=.
  tar -xzf ./*.tar.gz
  rm ./*.tar.gz
}

registry_install() {
  need_java
  [ ! -d "$(cache)/apicurio-$registry_version" ] || return 0
  need_commands mvn:maven
  cached "apicurio-$registry_version" "fetching Apicurio Registry $registry_version" registry_fetch
}

# registry_start FOLDER: starts one with its log in FOLDER, or finds the one that runs there. Exports REGISTRY_URL, Confluent's API.
registry_start() {
  local folder jar
  registry_install
  mkdir -p "$1"
  folder=$(realpath "$1")
  if [ -z "$(registry_pid "$folder")" ]; then
    jar=$(find "$(cache)/apicurio-$registry_version" -name '*-runner.jar')
    free_port > "$folder/port"
    : > "$folder/log"
    # The property walpost.registry only marks the process for find_process.
    setsid nohup java -Xmx256m "-Dwalpost.registry=$folder" -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Dquarkus.http.host=127.0.0.1 \
      "-Dquarkus.http.port=$(cat "$folder/port")" -jar "$jar" >> "$folder/log" 2>&1 9>&- < /dev/null &
    if ! until_true 180 registry_is_ready_or_ended "$folder" "$!" || ! registry_is_ready "$folder"; then
      tail -n 20 "$folder/log" >&2
      registry_stop "$folder"
      die "the schema registry did not start; its log is $folder/log"
    fi
  fi
  REGISTRY_URL=http://127.0.0.1:$(cat "$folder/port")/apis/ccompat/v6
  export REGISTRY_URL
}

registry_is_ready() { grep -q 'Listening on: http' "$1/log"; }
registry_is_ready_or_ended() { registry_is_ready "$1" || ! kill -0 "$2" 2> /dev/null; }

# registry_pid FOLDER: the id of its process; nothing if none runs.
registry_pid() { find_process -Xmx256m "-Dwalpost.registry=$(realpath -m "$1")"; }

# registry_stop FOLDER
registry_stop() { stop_process -Xmx256m "-Dwalpost.registry=$(realpath -m "$1")" TERM KILL; }
