(ns judge.planted
  "Tests the checker itself. Each anomaly is planted in its own copy of a valid history, and the checker must
  reject that copy for the right reason."
  (:require [jepsen.checker :as checker]
            [jepsen.history :as history]
            [jepsen.tests.kafka :as kafka]
            [judge.records :as records]))

(defn- neighbours
  "Returns two consecutive records from the middle of the fullest partition, which were both read and were
  acknowledged to different operations. Returns nil if there is no such pair."
  [ops]
  (let [identify (juxt :key :offset :value)
        was-read (comp (set (map identify (records/polled ops))) identify)
        by-key   (group-by :key (filter was-read (records/acknowledged ops)))
        fullest  (sort-by :offset (last (sort-by count (vals by-key))))]
    (->> (partition 2 1 (drop (quot (count fullest) 2) fullest))
         (filter (fn [[a b]] (not= (:op a) (:op b))))
         first)))

(defn- also-reads
  "Adds a poll of these records, which are in one partition, to the operation at index `place`."
  [ops place & seen]
  (let [poll [:poll {(:key (first seen)) (mapv (juxt :offset :value) seen)}]]
    (update ops place #(assoc % :f :txn, :value (conj (vec (:value %)) poll)))))

(defn- never-read [ops {k :key, value :value}]
  (let [without (fn [[kind by-key :as step]]
                  (if (and (= :poll kind) (get by-key k))
                    [:poll (update by-key k (partial filterv #(not= value (second %))))]
                    step))]
    (mapv #(if (records/ended? %) (update % :value (partial mapv without)) %) ops)))

(defn- falsified
  "Returns a map from Jepsen's name of each anomaly to a copy of the history that contains it."
  [ops a b]
  (let [far-behind (+ 1000 (apply max (keep :offset (records/acknowledged ops))))]
    {:lost-write            (never-read ops a)
     :G1a                   (assoc-in ops [(:op a) :type] :fail)
     :duplicate             (also-reads ops (:op b) (assoc a :offset far-behind))
     :inconsistent-offsets  (also-reads ops (:op b) (assoc a :offset (:offset b)))
     :int-nonmonotonic-poll (also-reads ops (:op (last (records/polled ops))) b a)
     :G1c                   (-> ops (also-reads (:op a) b) (also-reads (:op b) a))}))

(defn found
  "The names of the planted anomalies that the checker finds in the history of a test that has run."
  [test]
  (let [ops (into [] (:history test))]
    (when-let [[a b] (neighbours ops)]
      (with-redefs [kafka/render-order-viz! (constantly nil)]
        (doall
          (for [[anomaly copy] (falsified ops a b)
                :let [elsewhere (assoc test :name (str "planted-" (name anomaly)))
                      result    (checker/check (:checker test) elsewhere (history/history copy) {})]
                :when (and (false? (:valid? result)) (some #{anomaly} (:bad-error-types result)))]
            anomaly))))))
