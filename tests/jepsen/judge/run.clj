(ns judge.run
  "Runs Jepsen's Kafka workload, with its client and checker. The Python side (workload.py and its callers)
  starts the brokers and injects the faults."
  (:require [clojure.edn :as edn]
            [clojure.java.io :as io]
            [clojure.string :as string]
            [elle.viz]
            [jepsen.checker :as checker]
            [jepsen.core :as jepsen]
            [jepsen.generator :as gen]
            [jepsen.redpanda.client :as client]
            [jepsen.redpanda.workload.queue :as queue]
            [jepsen.tests :as tests]
            [jepsen.tests.kafka :as kafka]
            [judge.planted :as planted]
            [judge.records :as records]
            [judge.results :as results]))

(def last-read-s
  "The time limit for the final reads. They use all of it if they wait for an offset of a transaction whose
  outcome no client learned, and which was aborted."
  60)

(def choices
  {;; The clients use the strongest guarantees of Kafka's protocol.
   :acks               "all"
   :idempotence        true
   :retries            1000
   :isolation-level    "read_committed"
   :enable-auto-commit false
   :auto-offset-reset  "earliest"
   ;; If write-write dependencies were included, Jepsen would allow every G1c anomaly.
   :ww-deps            false
   :concurrency        10
   ;; After this many writes Jepsen moves to a new partition, so topics are also created during faults.
   :max-writes-per-key 256
   :ssh                {:dummy? true}
   :logging            {:overrides {"org.apache.kafka" :error}}})

(defn- add-settings!
  "Adds these settings to every Kafka client that Jepsen opens."
  [settings]
  (alter-var-root #'client/->properties (fn [convert] #(convert (merge % settings)))))

(defn- draw-no-plots!
  "Disables the plots, which need gnuplot and Graphviz and do not affect the verdict."
  []
  (doseq [plot [#'kafka/plot-unseen! #'kafka/plot-realtime-lags! #'elle.viz/plot-analysis!]]
    (alter-var-root plot (constantly (constantly nil)))))

(defn- until-healed
  "Emits a generator's operations until the file `healed` exists. The first successful operation creates the
  file `begun`."
  [generator]
  (reify gen/Generator
    (op [_ test context]
      (when-not (.exists (io/file "healed"))
        (when-let [[op later] (gen/op generator test context)]
          [op (until-healed later)])))
    (update [_ test context event]
      (when (and (= :ok (:type event)) (records/ended? event))
        (.createNewFile (io/file "begun")))
      (until-healed (gen/update generator test context event)))))

(defn- with-short-results
  "Wraps a checker, so that Jepsen can print its results quickly even if there are many anomalies."
  [wrapped]
  (reify checker/Checker
    (check [_ test history options]
      (results/shorten (checker/check wrapped test history options)))))

(defn- describe-test [{:strs [nodes rate transactions subscribe]}]
  (let [chosen    (assoc choices :txn? transactions, :sub-via #{(if subscribe :subscribe :assign)})
        workload  (queue/workload chosen)
        ;; Skip the operation that queries Redpanda's debug API. The checker does not use its result.
        last-read (gen/filter #(not= :debug-topic-partitions (:f %)) (:final-generator workload))]
    (merge tests/noop-test
           chosen
           {:name      "raftlog"
            :nodes     nodes
            :client    (:client workload)
            :checker   (with-short-results (:checker workload))
            :generator (gen/clients
                         (gen/phases (until-healed (gen/stagger (/ rate) (:generator workload)))
                                     (gen/time-limit last-read-s last-read)))})))

(defn- by-halves
  "How many records were acknowledged in each half of the time in which clients tried to write."
  [ops]
  (let [writes? #(and (records/ended? %) (some (comp #{:send} first) (:value %)))
        times   (map :time (filter writes? ops))
        middle  (/ (+ (or (first times) 0) (or (last times) 0)) 2)
        early   (frequencies (map #(< (:time (ops (:op %))) middle) (records/acknowledged ops)))]
    [(early true 0) (early false 0)]))

(defn- verdict
  "The fields of verdict.py's Verdict."
  [{:keys [results] :as test}]
  (let [ops     (into [] (:history test))
        ends    (frequencies (map :type (filter records/ended? ops)))
        bad     (set (:bad-error-types results))
        counted (partial results/counts results)]
    {:valid     (string/replace (str (:valid? results)) ":" "")
     :ok        (ends :ok 0)
     :failed    (ends :fail 0)
     :unknown   (ends :info 0)
     :records   (by-halves ops)
     :anomalies (counted bad)
     :allowed   (counted (remove bad (:error-types results)))
     :found     (vec (when (true? (:valid? results)) (planted/found test)))}))

(defn- json
  "Encodes maps, vectors, numbers and plain words as JSON."
  [x]
  (cond (map? x)    (str "{" (string/join "," (for [[k v] x] (str (json k) ":" (json v)))) "}")
        (vector? x) (str "[" (string/join "," (map json x)) "]")
        (number? x) (str x)
        :else       (pr-str (name x))))

(defn -main [told]
  (let [told (edn/read-string told)]
    (add-settings! (told "settings"))
    (draw-no-plots!)
    (spit "verdict.part" (json (verdict (jepsen/run! (describe-test told)))))
    (.renameTo (io/file "verdict.part") (io/file "verdict"))
    (System/exit 0)))
